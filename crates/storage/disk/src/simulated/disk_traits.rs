//! Implements [`Disk`] and [`DiskFile`] for the simulated disk.

use std::hash::Hash;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::file::FileContent;
use super::folder::{Folder, Inode};
use super::{Crashed, Fault, Node, Op, OpOutcome, SimDisk, State, path_error};
use crate::{BLOCK, Disk, DiskFile, OpenMode, SyncPoint};

impl SimDisk {
    fn open_file(&self, state: &State, inode: Inode, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        match &state.nodes[&inode] {
            Node::File(_) => {
                let (disk, path) = (self.clone(), path.to_owned());
                Ok(Arc::new(SimFile { disk, inode, path, mode, _counted: state.open_files.clone() }))
            }
            Node::Folder(_) => Err(path_error(io::ErrorKind::IsADirectory, path)),
        }
    }
}

impl Disk for SimDisk {
    fn create(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.0.lock();
        state.check_not_crashed()?;
        if state.find(path).is_ok() {
            return Err(path_error(io::ErrorKind::AlreadyExists, path));
        }
        let (parent, name) = state.find_parent(path)?;
        let inode = state.add(Node::File(FileContent::default()));
        state.perform(Op::Create(path.to_owned()), |state| state.folder_mut(parent).link(&name, inode))?;
        self.open_file(&state, inode, path, if mode == OpenMode::Read { OpenMode::Write } else { mode })
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.0.lock();
        state.check_not_crashed()?;
        let inode = state.find(path)?;
        self.open_file(&state, inode, path, mode)
    }

    /// Renames within one directory only. Hulse never moves a file between directories, so the effect of a crash on
    /// such a move is not modelled.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.check_not_crashed()?;
        let inode = state.find(from)?;
        let (from_parent, from_name) = state.find_parent(from)?;
        let (to_parent, to_name) = state.find_parent(to)?;
        if from_parent != to_parent {
            return Err(path_error(io::ErrorKind::CrossesDevices, to));
        }
        state.perform(Op::Rename(from.to_owned(), to.to_owned()), |state| {
            state.folder_mut(from_parent).rename(&from_name, &to_name, inode);
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.check_not_crashed()?;
        let inode = state.find(path)?;
        state.content(inode)?;
        let (parent, name) = state.find_parent(path)?;
        state.perform(Op::Remove(path.to_owned()), |state| state.folder_mut(parent).unlink(&name))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.check_not_crashed()?;
        let ancestors: Vec<&Path> = path.ancestors().filter(|path| !path.as_os_str().is_empty()).collect();
        for folder in ancestors.into_iter().rev() {
            match state.find(folder).map(|inode| &state.nodes[&inode]) {
                Ok(Node::Folder(_)) => continue,
                Ok(Node::File(_)) => return Err(path_error(io::ErrorKind::AlreadyExists, folder)),
                Err(_) => {}
            }
            let (parent, name) = state.find_parent(folder)?;
            let inode = state.add(Node::Folder(Folder::default()));
            state.perform(Op::CreateDir(folder.to_owned()), |state| state.folder_mut(parent).link(&name, inode))?;
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let state = self.0.lock();
        state.check_not_crashed()?;
        match &state.nodes[&state.find(path)?] {
            Node::Folder(folder) => Ok(folder.entries.keys().cloned().collect()),
            Node::File(_) => Err(path_error(io::ErrorKind::NotADirectory, path)),
        }
    }

    fn sync_dir(&self, path: &Path, point: SyncPoint) -> io::Result<()> {
        let mut state = self.0.lock();
        state.check_not_crashed()?;
        let inode = state.find(path)?;
        if let Node::File(_) = state.nodes[&inode] {
            return Err(path_error(io::ErrorKind::NotADirectory, path));
        }
        state.count_sync(point);
        match state.count(Op::SyncDir(path.to_owned(), point))? {
            OpOutcome::Perform if state.skipped.contains(&point) => Ok(()),
            OpOutcome::Perform => {
                state.folder_mut(inode).sync();
                Ok(())
            }
            OpOutcome::PerformAndCrash => Err(io::Error::other(Crashed)),
            OpOutcome::Fail(fault) => Err(fault.error()),
        }
    }

    fn available_bytes(&self) -> io::Result<u64> {
        let state = self.0.lock();
        state.check_not_crashed()?;
        Ok(state.available_bytes())
    }

    fn total_bytes(&self) -> io::Result<u64> {
        let state = self.0.lock();
        state.check_not_crashed()?;
        Ok(state.total_bytes())
    }
}

/// An open file of a [`SimDisk`].
#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    inode: Inode,
    path: PathBuf,
    mode: OpenMode,
    _counted: Arc<()>,
}

impl SimFile {
    /// Enforces the alignment rules of direct I/O, as Linux does.
    fn check_alignment(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let aligned = offset.is_multiple_of(BLOCK as u64)
            && buf.len().is_multiple_of(BLOCK)
            && (buf.as_ptr() as usize).is_multiple_of(BLOCK);
        if self.mode == OpenMode::Direct && !aligned {
            return Err(path_error(io::ErrorKind::InvalidInput, &self.path));
        }
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        let state = self.disk.0.lock();
        state.check_not_crashed()?;
        Ok(state.content(self.inode)?.len())
    }

    fn is_direct(&self) -> bool {
        self.mode == OpenMode::Direct
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.content(self.inode)?;
        state.perform(Op::SetLen(self.path.clone(), len), |state| {
            if let Ok(content) = state.content_mut(self.inode) {
                content.set_len(len);
            }
        })
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.check_alignment(buf, offset)?;
        let mut state = self.disk.0.lock();
        state.check_not_crashed()?;
        state.counts.reads += 1;
        state.counts.read_bytes += buf.len() as u64;
        state.occupy(buf.len());
        Ok(state.content(self.inode)?.read(buf, offset))
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.check_alignment(buf, offset)?;
        if self.mode == OpenMode::Read {
            return Err(path_error(io::ErrorKind::PermissionDenied, &self.path));
        }
        let mut state = self.disk.0.lock();
        state.check_not_crashed()?;
        if state.content(self.inode)?.bytes_to_allocate(offset, buf.len()) > state.available_bytes() {
            return Err(Fault::NoSpace.error());
        }
        state.counts.writes += 1;
        state.counts.written_bytes += buf.len() as u64;
        state.occupy(buf.len());
        buf.hash(&mut state.trace);
        let op = Op::Write { path: self.path.clone(), offset, len: buf.len() };
        state.perform(op, |state| {
            if let Ok(content) = state.content_mut(self.inode) {
                content.write(buf, offset);
            }
        })
    }

    fn sync(&self, point: SyncPoint) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.check_not_crashed()?;
        state.count_sync(point);
        match state.count(Op::Sync(self.path.clone(), point))? {
            OpOutcome::Perform if state.skipped.contains(&point) => Ok(()),
            OpOutcome::Perform => {
                state.content_mut(self.inode)?.sync();
                Ok(())
            }
            OpOutcome::PerformAndCrash => Err(io::Error::other(Crashed)),
            OpOutcome::Fail(fault) => {
                let mut rng = SmallRng::seed_from_u64(state.rng.random());
                state.content_mut(self.inode)?.fail_sync(&mut rng);
                Err(fault.error())
            }
        }
    }
}
