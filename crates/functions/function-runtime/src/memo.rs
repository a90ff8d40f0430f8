//! A file whose contents pass from one process of an instance to the next, however the process ends.
//!
//! The Python runner notes there which input it is processing. The worker does not interpret the contents.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;

use function_model::proto::{FunctionDetails, Runtime};

const BYTES: usize = 256 << 10;

/// The open file. It is kept open, because the instance can replace the file, and its keeper removes it.
pub(crate) struct Memo(File);

impl Memo {
    pub(crate) fn is_needed(details: &FunctionDetails) -> bool {
        details.runtime() == Runtime::Python && details.retry_details.is_some()
    }

    /// Creates the file, which must happen before the instance starts. Zeros follow `contents`.
    pub(crate) fn create(path: &Path, contents: &[u8]) -> io::Result<Memo> {
        let file = File::create_new(path)?;
        // The instance may have a user of its own. The mode of its directory keeps others out.
        file.set_permissions(Permissions::from_mode(0o666))?;
        file.write_all_at(contents, 0)?;
        file.set_len(BYTES as u64)?;
        Ok(Memo(file))
    }

    /// Returns nothing if the instance has shortened the file.
    pub(crate) fn read(self) -> Vec<u8> {
        let mut contents = vec![0; BYTES];
        self.0.read_exact_at(&mut contents, 0).map(|()| contents).unwrap_or_default()
    }
}
