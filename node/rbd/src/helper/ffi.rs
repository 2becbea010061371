//! Safe wrappers for librados and librbd, with the signatures of `rados/librados.h` and `rbd/librbd.h`.
//!
//! The library, the cluster handle and the pool handles are never freed, so they are valid in every call. An image handle
//! is valid until its [`Image`] is dropped. All calls are synchronous and keep no pointer to their arguments.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io;
use std::ptr::{null, null_mut};

use libloading::Library;

use super::ancestry;
use super::fence::Lock;

/// Layering, exclusive lock, object map, fast diff and deep flatten: Ceph's default set.
const FEATURES: u64 = 61;
/// `RBD_LOCK_MODE_EXCLUSIVE`.
const EXCLUSIVE: c_int = 0;
/// `RBD_SNAP_CREATE_SKIP_QUIESCE`. Otherwise writes would wait for every client that has the image open, even a dead one.
const SKIP_QUIESCE: u32 = 1;
/// `LIBRADOS_CMPXATTR_OP_EQ`.
const EQUAL: u8 = 1;
/// The attribute of an image's header object that holds the fencing token. Image metadata cannot be used, because
/// changing it requires the lock.
const TOKEN: Text = c"godwit.token".as_ptr();
/// With Ceph's default of an hour, a suspended host could wake up and complete its writes.
pub(super) const BLOCKLIST_SECONDS: u32 = 365 * 24 * 3600;
/// `RBD_LOCK_NAME`.
const LOCK: Text = c"rbd_lock".as_ptr();
const MAX_METADATA_BYTES: usize = 256 << 10;
const MAX_REPLY_BYTES: usize = 64 << 10;
const MAX_WATCHERS: usize = 1024;
const MAX_LIST_BYTES: usize = 16 << 20;

type Text = *const c_char;
/// Offsets and lengths.
type Extents = Vec<(u64, usize)>;
type OnExtent = extern "C" fn(u64, usize, c_int, &mut Extents) -> c_int;
type OnProgress = extern "C" fn(u64, u64, *mut c_void) -> c_int;
type Open = unsafe extern "C" fn(Handle, Text, &mut Handle, Text) -> c_int;

/// `rbd_image_watcher_t`: an address, an ID and a cookie.
#[derive(Clone, Copy)]
#[repr(C)]
struct Watcher(Text, i64, u64);

#[derive(Clone, Copy)]
#[repr(transparent)]
struct Handle(*mut c_void);

// SAFETY: cluster, pool and image handles are thread-safe. The handle of a write operation never leaves its function.
unsafe impl Send for Handle {}
// SAFETY: as above.
unsafe impl Sync for Handle {}

macro_rules! api {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The functions of the loaded library.
        ///
        /// # Safety
        /// Callers pass valid handles, terminated strings, and buffers of the stated lengths.
        pub(super) struct Api {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Api {
            pub(super) fn load(name: &str) -> Result<&'static Self, libloading::Error> {
                // SAFETY: librbd's initializers have no preconditions, each type matches the function's declaration,
                // and the library is never unloaded.
                unsafe {
                    let library = Box::leak(Box::new(Library::new(name)?));
                    Ok(Box::leak(Box::new(Self { $($name: *library.get(stringify!($name).as_bytes())?,)* })))
                }
            }
        }
    };
}

api! {
    rados_create(&mut Handle, Text) -> c_int;
    rados_conf_set(Handle, Text, Text) -> c_int;
    rados_conf_get(Handle, Text, *mut u8, usize) -> c_int;
    rados_connect(Handle) -> c_int;
    rados_cluster_fsid(Handle, *mut u8, usize) -> c_int;
    rados_mon_command(Handle, &Text, usize, Text, usize, &mut *mut u8, &mut usize, *mut *mut u8, *mut usize) -> c_int;
    rados_buffer_free(*mut u8);
    rados_ioctx_create(Handle, Text, &mut Handle) -> c_int;
    rados_ioctx_create2(Handle, i64, &mut Handle) -> c_int;
    rados_ioctx_set_namespace(Handle, Text);
    rados_set_pool_full_try(Handle);
    rados_wait_for_latest_osdmap(Handle) -> c_int;
    rados_list_lockers(
        Handle, Text, Text, &mut c_int, *mut u8, &mut usize, *mut u8, &mut usize, *mut u8, &mut usize, *mut u8, &mut usize
    ) -> isize;
    rados_break_lock(Handle, Text, Text, *const u8, *const u8) -> c_int;
    rados_exec(Handle, Text, Text, Text, *const u8, usize, *mut u8, usize) -> c_int;
    rados_getxattr(Handle, Text, Text, *mut u8, usize) -> c_int;
    rados_create_write_op() -> Handle;
    rados_release_write_op(Handle);
    rados_write_op_assert_exists(Handle);
    rados_write_op_cmpxattr(Handle, Text, u8, *const u8, usize);
    rados_write_op_setxattr(Handle, Text, *const u8, usize);
    rados_write_op_operate(Handle, Handle, Text, *mut c_void, c_int) -> c_int;
    rbd_list(Handle, *mut u8, &mut usize) -> c_int;
    rbd_create2(Handle, Text, u64, u64, &mut c_int) -> c_int;
    rbd_clone(Handle, Text, Text, Handle, Text, u64, &mut c_int) -> c_int;
    rbd_rename(Handle, Text, Text) -> c_int;
    rbd_remove(Handle, Text) -> c_int;
    rbd_trash_remove(Handle, Text, bool) -> c_int;
    rbd_pool_metadata_list(Handle, Text, u64, *mut u8, &mut usize, *mut u8, &mut usize) -> c_int;
    rbd_metadata_list(Handle, Text, u64, *mut u8, &mut usize, *mut u8, &mut usize) -> c_int;
    rbd_open(Handle, Text, &mut Handle, Text) -> c_int;
    rbd_open_by_id(Handle, Text, &mut Handle, Text) -> c_int;
    rbd_close(Handle) -> c_int;
    rbd_get_id(Handle, *mut u8, usize) -> c_int;
    rbd_get_features(Handle, &mut u64) -> c_int;
    rbd_get_size(Handle, &mut u64) -> c_int;
    rbd_resize(Handle, u64) -> c_int;
    rbd_diff_iterate2(Handle, Text, u64, u64, u8, u8, OnExtent, &mut Extents) -> c_int;
    rbd_watchers_list(Handle, *mut Watcher, &mut usize) -> c_int;
    rbd_watchers_list_cleanup(*mut Watcher, usize);
    rbd_snap_create2(Handle, Text, u32, OnProgress, *mut c_void) -> c_int;
    rbd_snap_remove_by_id(Handle, u64) -> c_int;
    rbd_snap_remove(Handle, Text) -> c_int;
    rbd_read(Handle, u64, usize, *mut u8) -> isize;
    rbd_write(Handle, u64, usize, *const u8) -> isize;
    rbd_write_zeroes(Handle, u64, usize, c_int, c_int) -> isize;
    rbd_flush(Handle) -> c_int;
    rbd_lock_acquire(Handle, c_int) -> c_int;
    rbd_lock_release(Handle) -> c_int;
    rbd_lock_get_owners(Handle, &mut c_int, &mut Text, &mut usize) -> c_int;
    rbd_lock_get_owners_cleanup(&mut Text, usize);
}

#[derive(Clone, Copy)]
pub(super) struct Cluster {
    api: &'static Api,
    handle: Handle,
}

impl Cluster {
    pub(super) fn new(api: &'static Api, user: &str) -> io::Result<Self> {
        let (user, mut handle) = (CString::new(user)?, Handle(null_mut()));
        // SAFETY: the string is terminated.
        check(unsafe { (api.rados_create)(&mut handle, user.as_ptr()) })?;
        Ok(Self { api, handle })
    }

    pub(super) fn set(self, name: &str, value: &str) -> io::Result<()> {
        let (name, value) = (CString::new(name)?, CString::new(value)?);
        // SAFETY: the handle is valid, and the strings are terminated.
        check(unsafe { (self.api.rados_conf_set)(self.handle, name.as_ptr(), value.as_ptr()) })
    }

    pub(super) fn get(self, name: &CStr) -> io::Result<String> {
        let mut value = [0; 4096];
        // SAFETY: the handle is valid, the string is terminated, and the length is the buffer's.
        check(unsafe {
            (self.api.rados_conf_get)(self.handle, name.as_ptr(), value.as_mut_ptr(), value.len())
        })?;
        Ok(strings(&value).next().unwrap_or_default())
    }

    pub(super) fn connect(self) -> io::Result<()> {
        // SAFETY: the handle is valid.
        check(unsafe { (self.api.rados_connect)(self.handle) })
    }

    pub(super) fn fsid(self) -> io::Result<String> {
        let mut id = [0; 64];
        // SAFETY: the handle is valid, and the length is the buffer's.
        check(unsafe { (self.api.rados_cluster_fsid)(self.handle, id.as_mut_ptr(), id.len()) })?;
        Ok(strings(&id).next().unwrap_or_default())
    }

    /// Sends a JSON command to the monitors, and returns its output.
    pub(super) fn command(self, command: &str) -> io::Result<Vec<u8>> {
        let (command, mut output, mut length) = (CString::new(command)?, null_mut(), 0);
        // SAFETY: there is one terminated command and no input, and the status text is optional. The output is null or
        // has `length` bytes, which are copied before they are freed.
        unsafe {
            let code = (self.api.rados_mon_command)(
                self.handle,
                &command.as_ptr(),
                1,
                c"".as_ptr(),
                0,
                &mut output,
                &mut length,
                null_mut(),
                null_mut(),
            );
            let mut bytes = Vec::new();
            if !output.is_null() {
                bytes.extend_from_slice(std::slice::from_raw_parts(output, length));
                (self.api.rados_buffer_free)(output);
            }
            check(code).map(|()| bytes)
        }
    }

    pub(super) fn blocklist(self, address: &str, seconds: u32) -> io::Result<()> {
        let command = serde_json::json!({
            "prefix": "osd blocklist", "blocklistop": "add", "addr": address, "expire": f64::from(seconds),
        });
        self.command(&command.to_string()).map(drop)
    }

    pub(super) fn open_namespace(self, pool_id: i64, namespace: &str) -> io::Result<Pool> {
        let (namespace, mut handle) = (CString::new(namespace)?, Handle(null_mut()));
        // SAFETY: the handle is valid.
        check(unsafe { (self.api.rados_ioctx_create2)(self.handle, pool_id, &mut handle) })?;
        // SAFETY: the new handle is valid, and the string is terminated.
        unsafe { (self.api.rados_ioctx_set_namespace)(handle, namespace.as_ptr()) };
        Ok(Pool {
            cluster: self,
            api: self.api,
            handle,
        })
    }

    pub(super) fn open_pool(self, name: &str) -> io::Result<Pool> {
        let (name, mut handle) = (CString::new(name)?, Handle(null_mut()));
        // SAFETY: the handle is valid, and the string is terminated.
        check(unsafe { (self.api.rados_ioctx_create)(self.handle, name.as_ptr(), &mut handle) })?;
        Ok(Pool {
            cluster: self,
            api: self.api,
            handle,
        })
    }
}

#[derive(Clone, Copy)]
pub(super) struct Pool {
    pub(super) cluster: Cluster,
    api: &'static Api,
    handle: Handle,
}

impl Pool {
    /// From now on, a full pool executes the writes that need no space and rejects the others. Otherwise all of them wait.
    pub(super) fn try_when_full(self) {
        // SAFETY: the handle is valid.
        unsafe { (self.api.rados_set_pool_full_try)(self.handle) };
    }

    /// Calls a method of the `rbd` object class, and returns its output.
    pub(super) fn call(self, object: &str, method: &CStr, input: &[u8]) -> io::Result<Vec<u8>> {
        let (object, mut output) = (CString::new(object)?, vec![0; MAX_REPLY_BYTES]);
        // SAFETY: the handle is valid, the strings are terminated, and the lengths are the buffers'.
        let length = unsafe {
            (self.api.rados_exec)(
                self.handle,
                object.as_ptr(),
                c"rbd".as_ptr(),
                method.as_ptr(),
                input.as_ptr(),
                input.len(),
                output.as_mut_ptr(),
                output.len(),
            )
        };
        check(length)?;
        output.truncate(length as usize);
        Ok(output)
    }

    pub(super) fn list(self) -> io::Result<Vec<String>> {
        let mut names = vec![0; MAX_LIST_BYTES];
        // SAFETY: the handle is valid, and the length is the buffer's.
        check(unsafe { (self.api.rbd_list)(self.handle, names.as_mut_ptr(), &mut names.len()) })?;
        Ok(strings(&names)
            .take_while(|name| !name.is_empty())
            .collect())
    }

    pub(super) fn create(self, name: &str, size: u64) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: the handle is valid, and the string is terminated.
        check(unsafe { (self.api.rbd_create2)(self.handle, name.as_ptr(), size, FEATURES, &mut 0) })
    }

    pub(super) fn clone_snapshot(self, base: &str, snapshot: &str, name: &str) -> io::Result<()> {
        let (base, snapshot, name) = (
            CString::new(base)?,
            CString::new(snapshot)?,
            CString::new(name)?,
        );
        // SAFETY: the handle is valid, and the strings are terminated.
        check(unsafe {
            (self.api.rbd_clone)(
                self.handle,
                base.as_ptr(),
                snapshot.as_ptr(),
                self.handle,
                name.as_ptr(),
                FEATURES,
                &mut 0,
            )
        })
    }

    pub(super) fn rename(self, from: &str, to: &str) -> io::Result<()> {
        let (from, to) = (CString::new(from)?, CString::new(to)?);
        // SAFETY: the handle is valid, and the strings are terminated.
        check(unsafe { (self.api.rbd_rename)(self.handle, from.as_ptr(), to.as_ptr()) })
    }

    pub(super) fn remove(self, name: &str) -> io::Result<()> {
        ancestry::of_name(self, name)?;
        let name = CString::new(name)?;
        // SAFETY: the handle is valid, and the string is terminated.
        check(unsafe { (self.api.rbd_remove)(self.handle, name.as_ptr()) })
    }

    pub(super) fn remove_from_trash(self, id: &str) -> io::Result<()> {
        ancestry::of_id(self, id)?;
        let id = CString::new(id)?;
        // SAFETY: the handle is valid, and the string is terminated.
        check(unsafe { (self.api.rbd_trash_remove)(self.handle, id.as_ptr(), true) })
    }

    pub(super) fn metadata(self) -> io::Result<Vec<(String, String)>> {
        // SAFETY: the handle is valid, and the lengths are the buffers'.
        metadata(|keys, values| unsafe {
            (self.api.rbd_pool_metadata_list)(
                self.handle,
                c"conf".as_ptr(),
                0,
                keys.as_mut_ptr(),
                &mut keys.len(),
                values.as_mut_ptr(),
                &mut values.len(),
            )
        })
    }

    pub(super) fn open(self, name: &str) -> io::Result<Image> {
        ancestry::of_name(self, name)?;
        self.open_with(self.api.rbd_open, name)
    }

    /// Also opens an image in the trash.
    pub(super) fn open_by_id(self, id: &str) -> io::Result<Image> {
        ancestry::of_id(self, id)?;
        self.open_with(self.api.rbd_open_by_id, id)
    }

    fn open_with(self, open: Open, name: &str) -> io::Result<Image> {
        let (name, mut handle) = (CString::new(name)?, Handle(null_mut()));
        // SAFETY: the handle is valid, the string is terminated, and the snapshot is optional.
        check(unsafe { open(self.handle, name.as_ptr(), &mut handle, null()) })?;
        let image = Image {
            pool: self,
            api: self.api,
            handle,
        };
        // The header may have changed since it was checked.
        let mut features = 0;
        // SAFETY: the handle is valid.
        check(unsafe { (self.api.rbd_get_features)(handle, &mut features) })?;
        ancestry::check_features(features).map(|()| image)
    }
}

pub(super) struct Image {
    pub(super) pool: Pool,
    api: &'static Api,
    handle: Handle,
}

impl Image {
    pub(super) fn metadata(&self) -> io::Result<Vec<(String, String)>> {
        // SAFETY: the handle is valid, and the lengths are the buffers'.
        metadata(|keys, values| unsafe {
            (self.api.rbd_metadata_list)(
                self.handle,
                c"conf".as_ptr(),
                0,
                keys.as_mut_ptr(),
                &mut keys.len(),
                values.as_mut_ptr(),
                &mut values.len(),
            )
        })
    }

    fn size(&self) -> io::Result<u64> {
        let mut size = 0;
        // SAFETY: the handle is valid.
        check(unsafe { (self.api.rbd_get_size)(self.handle, &mut size) }).map(|()| size)
    }

    /// Never shrinks the image.
    pub(super) fn grow(&self, size: u64) -> io::Result<()> {
        if self.size()? >= size {
            return Ok(());
        }
        // SAFETY: the handle is valid.
        check(unsafe { (self.api.rbd_resize)(self.handle, size) })
    }

    pub(super) fn create_snapshot(&self, name: &str) -> io::Result<()> {
        const extern "C" fn proceed(_: u64, _: u64, _: *mut c_void) -> c_int {
            0
        }
        let name = CString::new(name)?;
        // SAFETY: the handle is valid, and the string is terminated.
        check(unsafe {
            (self.api.rbd_snap_create2)(
                self.handle,
                name.as_ptr(),
                SKIP_QUIESCE,
                proceed,
                null_mut(),
            )
        })
    }

    pub(super) fn remove_snapshot(&self, name: &str) -> io::Result<()> {
        let name = CString::new(name)?;
        // SAFETY: the handle is valid, and the string is terminated.
        check(unsafe { (self.api.rbd_snap_remove)(self.handle, name.as_ptr()) })
    }

    pub(super) fn remove_snapshot_by_id(&self, id: u64) -> io::Result<()> {
        // SAFETY: the handle is valid.
        check(unsafe { (self.api.rbd_snap_remove_by_id)(self.handle, id) })
    }

    /// The objects that the image does not inherit from its parent.
    pub(super) fn own_objects(&self) -> io::Result<Extents> {
        extern "C" fn add(offset: u64, length: usize, exists: c_int, all: &mut Extents) -> c_int {
            all.extend((exists != 0).then_some((offset, length)));
            0
        }
        let (size, mut all) = (self.size()?, Vec::new());
        // SAFETY: the handle is valid, and the snapshot is optional. librbd makes one callback at a time, with the last argument.
        check(unsafe {
            (self.api.rbd_diff_iterate2)(self.handle, null(), 0, size, 0, 1, add, &mut all)
        })?;
        Ok(all)
    }

    /// Evicts a lock owner that has lost its connection. librbd 16 cannot, with the expiry that is pinned.
    pub(super) fn evict_silent_owner(&self) -> io::Result<()> {
        match self.owner()? {
            // It may have closed the image meanwhile.
            Some(owner) if !self.has_watcher(&owner)? && self.owner()?.as_ref() == Some(&owner) => {
                self.evict(&owner)
            }
            _ => Ok(()),
        }
    }

    fn has_watcher(&self, address: &str) -> io::Result<bool> {
        let (mut all, mut count) = (vec![Watcher(null(), 0, 0); MAX_WATCHERS], MAX_WATCHERS);
        // SAFETY: there is space for `count` watchers. Each address that is set is terminated, and is read before it is freed.
        unsafe {
            check((self.api.rbd_watchers_list)(
                self.handle,
                all.as_mut_ptr(),
                &mut count,
            ))?;
            let mut set = all.iter().filter(|one| !one.0.is_null());
            let found = set.any(|one| CStr::from_ptr(one.0).to_bytes() == address.as_bytes());
            (self.api.rbd_watchers_list_cleanup)(all.as_mut_ptr(), count);
            Ok(found)
        }
    }

    pub(super) fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut data = vec![0; length];
        // SAFETY: the handle is valid, and the length is the buffer's.
        let done = unsafe { (self.api.rbd_read)(self.handle, offset, length, data.as_mut_ptr()) };
        check_length(done, length).map(|()| data)
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        // SAFETY: the handle is valid, and the length is the buffer's.
        let done = unsafe { (self.api.rbd_write)(self.handle, offset, data.len(), data.as_ptr()) };
        check_length(done, data.len())
    }

    /// Zeroes a range and frees its space. `rbd_discard` would skip partial blocks.
    pub(super) fn zero(&self, offset: u64, length: usize) -> io::Result<()> {
        // SAFETY: the handle is valid.
        let done = unsafe { (self.api.rbd_write_zeroes)(self.handle, offset, length, 0, 0) };
        check_length(done, length)
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        // SAFETY: the handle is valid.
        check(unsafe { (self.api.rbd_flush)(self.handle) })
    }

    /// The name of the object that holds the image's lock.
    fn header(&self) -> io::Result<CString> {
        let mut id = [0; 128];
        // SAFETY: the handle is valid, and the length is the buffer's.
        check(unsafe { (self.api.rbd_get_id)(self.handle, id.as_mut_ptr(), id.len()) })?;
        let id = strings(&id).next().unwrap_or_default();
        Ok(CString::new(format!("rbd_header.{id}"))?)
    }
}

impl Lock for Image {
    fn token(&self) -> io::Result<Option<u64>> {
        let (header, mut text) = (self.header()?, [0; 32]);
        // SAFETY: the handle is valid, the strings are terminated, and the length is the buffer's.
        let code = unsafe {
            (self.api.rados_getxattr)(
                self.pool.handle,
                header.as_ptr(),
                TOKEN,
                text.as_mut_ptr(),
                text.len(),
            )
        };
        if !succeeded(code, &[libc::ENODATA])? {
            return Ok(None);
        }
        let token = strings(&text).next().unwrap_or_default().parse();
        token
            .map(Some)
            .map_err(|_| io::Error::other("its fencing token is malformed"))
    }

    fn replace_token(&self, old: Option<u64>, new: u64) -> io::Result<bool> {
        // A missing attribute compares as empty.
        let old = old.map(|old| old.to_string()).unwrap_or_default();
        let (api, header, new) = (self.api, self.header()?, new.to_string());
        // SAFETY: the operation is released once, after its last use. The names are terminated, and the lengths are
        // those of the values.
        let code = unsafe {
            let op = (api.rados_create_write_op)();
            (api.rados_write_op_assert_exists)(op);
            (api.rados_write_op_cmpxattr)(op, TOKEN, EQUAL, old.as_ptr(), old.len());
            (api.rados_write_op_setxattr)(op, TOKEN, new.as_ptr(), new.len());
            let code =
                (api.rados_write_op_operate)(op, self.pool.handle, header.as_ptr(), null_mut(), 0);
            (api.rados_release_write_op)(op);
            code
        };
        succeeded(code, &[libc::ECANCELED])
    }

    fn owner(&self) -> io::Result<Option<String>> {
        let (mut owner, mut count) = (null(), 1);
        // SAFETY: there is space for `count` owners. Each is a terminated string, which is copied before it is freed.
        unsafe {
            let code = (self.api.rbd_lock_get_owners)(self.handle, &mut 0, &mut owner, &mut count);
            if !succeeded(code, &[libc::ENOENT])? || owner.is_null() {
                return Ok(None);
            }
            let address = CStr::from_ptr(owner).to_string_lossy().into_owned();
            (self.api.rbd_lock_get_owners_cleanup)(&mut owner, 1);
            Ok(Some(address))
        }
    }

    fn evict(&self, owner: &str) -> io::Result<()> {
        let (api, pool, header) = (self.api, self.pool, self.header()?);
        pool.cluster.blocklist(owner, BLOCKLIST_SECONDS)?;
        // An OSD then learns of the entry before it serves this client.
        // SAFETY: the handle is valid.
        check(unsafe { (api.rados_wait_for_latest_osdmap)(pool.cluster.handle) })?;
        let [mut tag, mut client, mut cookie, mut address] = [[0; 256]; 4];
        // SAFETY: the handle is valid, the strings are terminated, and the lengths are the buffers'.
        check(unsafe {
            (api.rados_list_lockers)(
                pool.handle,
                header.as_ptr(),
                LOCK,
                &mut 0,
                tag.as_mut_ptr(),
                &mut tag.len(),
                client.as_mut_ptr(),
                &mut client.len(),
                cookie.as_mut_ptr(),
                &mut cookie.len(),
                address.as_mut_ptr(),
                &mut address.len(),
            )
        } as c_int)?;
        // Unlike librbd, librados may begin an address with its protocol, such as `v1:`.
        let address = strings(&address).next().unwrap_or_default();
        if address != owner && address.split_once(':').map(|(_, rest)| rest) != Some(owner) {
            return Ok(());
        }
        // SAFETY: the handle is valid, and the strings are terminated, the last two by librados.
        let code = unsafe {
            (api.rados_break_lock)(
                pool.handle,
                header.as_ptr(),
                LOCK,
                client.as_ptr(),
                cookie.as_ptr(),
            )
        };
        succeeded(code, &[libc::ENOENT]).map(drop)
    }

    /// After this call, librbd neither hands the lock to a client that requests it, nor takes it to serve a write.
    fn try_lock(&self) -> io::Result<bool> {
        // SAFETY: the handle is valid.
        let code = unsafe { (self.api.rbd_lock_acquire)(self.handle, EXCLUSIVE) };
        // EINVAL: librbd 16 has met a silent owner.
        succeeded(
            code,
            &[libc::EROFS, libc::EBUSY, libc::EAGAIN, libc::EINVAL],
        )
    }

    fn unlock(&self) -> io::Result<()> {
        // SAFETY: the handle is valid.
        check(unsafe { (self.api.rbd_lock_release)(self.handle) })
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        // SAFETY: the handle is valid, and is not used again.
        unsafe { (self.api.rbd_close)(self.handle) };
    }
}

/// Exits without running Ceph's static destructors, which would race with its threads.
pub(super) fn exit(code: c_int) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code) }
}

pub(super) fn ignore_termination() {
    for signal in [libc::SIGTERM, libc::SIGHUP, libc::SIGINT] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

fn metadata(list: impl FnOnce(&mut [u8], &mut [u8]) -> c_int) -> io::Result<Vec<(String, String)>> {
    let (mut keys, mut values) = (vec![0; MAX_METADATA_BYTES], vec![0; MAX_METADATA_BYTES]);
    succeeded(list(&mut keys, &mut values), &[libc::ENOENT])?;
    Ok(strings(&keys)
        .take_while(|key| !key.is_empty())
        .zip(strings(&values))
        .collect())
}

fn strings(bytes: &[u8]) -> impl Iterator<Item = String> {
    bytes
        .split(|byte| *byte == 0)
        .map(|text| String::from_utf8_lossy(text).into_owned())
}

fn check(code: c_int) -> io::Result<()> {
    succeeded(code, &[]).map(drop)
}

/// `false` for an `expected` error.
fn succeeded(code: c_int, expected: &[c_int]) -> io::Result<bool> {
    match code {
        0.. => Ok(true),
        _ if expected.contains(&-code) => Ok(false),
        _ => Err(io::Error::from_raw_os_error(-code)),
    }
}

fn check_length(done: isize, length: usize) -> io::Result<()> {
    match usize::try_from(done) {
        Ok(done) if done == length => Ok(()),
        Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(_) => check(done as c_int),
    }
}
