//! Copies a file out of or into a guest, one part at a time (GA-04).

use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use godwit_proto::api::GuestFile;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::random;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Agent;

/// A migration waits for the part in progress.
pub(crate) const PART_BYTES: usize = 192 << 10;
/// The limit for a file without a size, as in `/proc`, which may be endless.
const MAX_UNSIZED_BYTES: u64 = 64 << 20;
const MAX_PATH_BYTES: usize = 4096;
const CLEANUP_ATTEMPTS: u32 = 10;
const CLEANUP_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 30_000 });

/// Finds the file to replace, and creates a private one beside it. The agent itself would create it writable for everyone.
const PREPARE: &str = r#"
target=$1
if [ -d "$target" ] && [ -n "$2" ]; then target=${target%/}/$2; fi
if [ -L "$target" ]; then target=$(readlink -f "$target"); fi
if [ -e "$target" ] && [ ! -f "$target" ]; then echo "$target is not a regular file" >&2; exit 1; fi
if [ ! -d "${target%/*}/" ]; then echo "there is no directory ${target%/*}" >&2; exit 1; fi
umask 077; set -C; : > "${target%/*}/$3"; printf %s "$target"
"#;

/// Gives the complete file the owner and the mode of the one that it replaces, and then its name.
const COMMIT: &str = r#"
if [ "$(stat -c %s "$1")" -ne "$3" ]; then echo "the file has the wrong size" >&2; exit 1; fi
mode=$4
if [ -e "$2" ]; then chown "$(stat -c %u:%g "$2")" "$1"; mode=$(stat -c %a "$2"); fi
chmod "$mode" "$1"; sync "$1" 2>/dev/null || sync; mv -f "$1" "$2"; sync "${2%/*}/" 2>/dev/null || sync
"#;

/// A file that the agent has open. It is closed when this is dropped.
struct OpenFile {
    agent: Agent,
    handle: u64,
    offset: u64,
    is_open: bool,
}

impl OpenFile {
    async fn new(agent: &Agent, path: &str, mode: &str) -> Result<Self, CodedError> {
        let opened = agent
            .call("guest-file-open", json!({"path": path, "mode": mode}))
            .await?;
        Ok(Self {
            handle: agent.number(&opened)?,
            agent: agent.clone(),
            offset: 0,
            is_open: true,
        })
    }

    async fn seek(&self, offset: u64, whence: &str) -> Result<u64, CodedError> {
        let arguments = json!({"handle": self.handle, "offset": offset, "whence": whence});
        self.agent
            .number(&self.agent.call("guest-file-seek", arguments).await?["position"])
    }

    /// Reads or writes at the offset. After a lost response, the agent's position may be behind that part.
    async fn transfer(&self, command: &str, arguments: Value) -> Result<Value, CodedError> {
        if let Some(value) = self.agent.attempt(command, arguments.clone()).await? {
            return Ok(value);
        }
        self.seek(self.offset, "set").await?;
        self.agent.once(command, arguments).await
    }

    async fn close(&mut self) -> Result<(), CodedError> {
        self.is_open = false;
        // The size shows whether one that was lost has flushed the file.
        self.agent
            .attempt("guest-file-close", json!({"handle": self.handle}))
            .await
            .map(drop)
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let (agent, arguments) = (self.agent.for_cleanup(), json!({"handle": self.handle}));
        if self.is_open {
            clean_up(agent, move |agent| {
                let arguments = arguments.clone();
                async move { agent.attempt("guest-file-close", arguments).await.map(drop) }
            });
        }
    }
}

/// A file that is being read.
pub(crate) struct Download {
    file: OpenFile,
    /// Its size when it was opened, if it has one. What is appended later is not read.
    size: Option<u64>,
}

impl Download {
    pub(crate) async fn open(agent: &Agent, path: &str) -> Result<Self, CodedError> {
        let file = OpenFile::new(agent, path, "rb").await?;
        let size = file.seek(0, "end").await.ok().filter(|size| *size > 0);
        if size.is_some() {
            file.seek(0, "set").await?;
        }
        Ok(Self { file, size })
    }

    /// The next part, which is empty at the end.
    pub(crate) async fn next(&mut self) -> Result<Vec<u8>, CodedError> {
        let (file, left) = (
            &self.file,
            self.size.map_or(u64::MAX, |size| size - self.file.offset),
        );
        let count = left.min(PART_BYTES as u64);
        if count == 0 {
            return Ok(Vec::new());
        }
        let part = file
            .transfer(
                "guest-file-read",
                json!({"handle": file.handle, "count": count}),
            )
            .await?;
        let bytes = file.agent.bytes(&part["buf-b64"])?;
        let length = bytes.len() as u64;
        if length > count || part["count"] != length || (length == 0 && part["eof"] != true) {
            return Err(file.agent.lost());
        }
        // A file in /sys also ends before its size, but keeps that.
        if length == 0 && self.size.is_some() && self.size != Some(file.seek(0, "end").await?) {
            let text = "the file was truncated while it was copied";
            return Err(CodedError::new(ErrorCode::Conflict, text).with_fix("copy it again"));
        }
        self.file.offset += length;
        if self.size.is_none() && self.file.offset > MAX_UNSIZED_BYTES {
            return Err(CodedError::new(
                ErrorCode::LimitReached,
                "the file has no size, and more than 64 MiB",
            ));
        }
        Ok(bytes)
    }
}

/// A file that is being written under a temporary name. That is deleted unless it is committed.
pub(crate) struct Upload {
    file: OpenFile,
    temporary: Temporary,
    target: String,
}

struct Temporary(Agent, Option<String>);

impl Upload {
    /// If `path` is a directory, the file is `name` in it.
    pub(crate) async fn begin(agent: &Agent, path: &str, name: &str) -> Result<Self, CodedError> {
        let partial = format!(
            ".godwit-{}.partial",
            HEXLOWER.encode(&random::bytes::<8>()?)
        );
        let target = agent.script(PREPARE, &[path, name, &partial]).await?;
        let directory = target
            .rsplit_once('/')
            .filter(|_| target.len() <= MAX_PATH_BYTES);
        let path = format!("{}/{partial}", directory.ok_or_else(|| agent.lost())?.0);
        let temporary = Temporary(agent.for_cleanup(), Some(path.clone()));
        let file = OpenFile::new(agent, &path, "r+b").await?;
        Ok(Self {
            file,
            temporary,
            target,
        })
    }

    /// The path that it will have.
    pub(crate) fn target(&self) -> &str {
        &self.target
    }

    pub(crate) async fn write(&mut self, mut bytes: &[u8]) -> Result<(), CodedError> {
        while !bytes.is_empty() {
            let (file, part) = (&self.file, &bytes[..bytes.len().min(PART_BYTES)]);
            let arguments = json!({"handle": file.handle, "buf-b64": BASE64.encode(part)});
            let written = file.transfer("guest-file-write", arguments).await?["count"].as_u64();
            let written = written.filter(|count| (1..=part.len() as u64).contains(count));
            let written = written.ok_or_else(|| file.agent.lost())?;
            (bytes, self.file.offset) = (&bytes[written as usize..], file.offset + written);
        }
        Ok(())
    }

    /// A new file gets `mode`.
    pub(crate) async fn commit(mut self, mode: u16) -> Result<GuestFile, CodedError> {
        self.file.close().await?;
        let (size_bytes, temporary) = (
            self.file.offset,
            self.temporary.1.as_deref().unwrap_or_default(),
        );
        let arguments = [
            temporary,
            &self.target,
            &size_bytes.to_string(),
            &format!("{mode:o}"),
        ];
        self.file.agent.script(COMMIT, &arguments).await?;
        self.temporary.1 = None;
        Ok(GuestFile {
            path: self.target,
            size_bytes,
        })
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let (agent, Some(path)) = (self.0.clone(), self.1.take()) {
            clean_up(agent, move |agent| {
                let path = path.clone();
                async move { agent.script(r#"rm -f "$1""#, &[&path]).await.map(drop) }
            });
        }
    }
}

/// Runs in the background. A copy often fails because the agent is unavailable, so this waits some minutes for it.
fn clean_up<F>(agent: Agent, step: impl Fn(Agent) -> F + Send + 'static)
where
    F: Future<Output = Result<(), CodedError>> + Send,
{
    tokio::spawn(async move {
        for _ in 0..CLEANUP_ATTEMPTS {
            match step(agent.clone()).await {
                Err(error) if error.code() == ErrorCode::WrongState => sleep(CLEANUP_PAUSE).await,
                _ => return,
            }
        }
    });
}
