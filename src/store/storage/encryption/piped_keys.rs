//! Lets a command take its keys from a pipe, as in `--encryption-key-file <(decrypt keys.gpg)`.
//!
//! `Cipher` rereads the key file whenever it needs a key, but a pipe yields its content only once.
//! A member never uses this cache, because it must notice a rotated or lost key file.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};
use std::{fs, io};

use kelson_base::small_file;
use parking_lot::Mutex;

struct Pipe {
    path: PathBuf,
    /// `None` until the keys are first needed, because reading blocks until the writer finishes.
    content: Mutex<Option<Vec<u8>>>,
}

static PIPE: OnceLock<Pipe> = OnceLock::new();

/// Makes this process read the key file at `path` only once, if it is a pipe. A process has one key
/// file, so later calls have no effect.
pub fn cache_if_pipe(path: &Path) {
    if is_pipe(path) {
        PIPE.get_or_init(|| Pipe { path: path.to_owned(), content: Mutex::new(None) });
    }
}

/// Returns the content of a key file.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let Some(pipe) = PIPE.get().filter(|pipe| pipe.path == path) else {
        warn_if_pipe(path);
        return small_file::read(path);
    };
    let mut content = pipe.content.lock();
    match &*content {
        Some(bytes) => Ok(bytes.clone()),
        None => Ok(content.insert(small_file::read(path)?).clone()),
    }
}

/// Explains why the next read may block or find no key. A pipe is not refused, because some secret
/// managers serve one to every reader.
fn warn_if_pipe(path: &Path) {
    static WARNED: Once = Once::new();
    if is_pipe(path) {
        WARNED.call_once(|| {
            tracing::warn!(
                path = %path.display(),
                "the key file is a pipe, but a member reads it repeatedly; unless its writer serves every read, use a \
                 regular file"
            );
        });
    }
}

fn is_pipe(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.file_type().is_fifo())
}
