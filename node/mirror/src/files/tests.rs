//! Files whose syncs fail.

use super::*;

fn replace_metadata(files: &mut LockedFiles, metadata: File) -> File {
    let guard = Arc::get_mut(&mut files.guard).unwrap();
    std::mem::replace(
        &mut Arc::get_mut(&mut guard.files).unwrap().open.metadata,
        metadata,
    )
}

#[test]
fn a_metadata_sync_fails_if_another_has_taken_the_error_of_its_writes() {
    let mut files = Files::new(crate::tests::files(1).0)
        .try_lock()
        .unwrap()
        .unwrap();
    for other in [LockedFiles::sync_metadata, |files: &LockedFiles| {
        files.write_out_record(false)
    }] {
        let before = files.metadata_failures();
        // This device cannot be synced.
        let healthy = replace_metadata(&mut files, File::open("/dev/null").unwrap());
        other(&files).unwrap_err();
        replace_metadata(&mut files, healthy);
        files.sync_metadata().unwrap();
        files.sync_metadata_since(before).unwrap_err();
    }
}
