//! An in-memory copy of a directory tree, used for backups and for byte-exact comparison.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

const BLOCK_BYTES: usize = 32 << 10;
static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

#[derive(Clone, PartialEq, Eq)]
enum Node {
    Directory,
    /// Blocks of zeroes are left out, because preallocated WAL segments consist mostly of them.
    File {
        bytes: u64,
        blocks: Arc<Vec<(u64, Vec<u8>)>>,
    },
}

/// Files and directories by their path relative to a root.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Tree(BTreeMap<PathBuf, Node>);

impl Tree {
    pub fn read(root: &Path) -> io::Result<Self> {
        let mut tree = Self::default();
        for path in list(root)? {
            tree.add(root, &path)?;
        }
        Ok(tree)
    }

    /// Reads one file or directory name. Like `cp`, it skips a file that has just been deleted.
    pub fn add(&mut self, root: &Path, path: &Path) -> io::Result<()> {
        let full = root.join(path);
        match if full.is_dir() { Ok(Node::Directory) } else { read_file(&full) } {
            Ok(node) => drop(self.0.insert(path.to_owned(), node)),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Writes the tree over what is in `root`, like `cp -r`.
    pub fn write(&self, root: &Path) -> io::Result<()> {
        for (path, node) in &self.0 {
            let full = root.join(path);
            match node {
                Node::Directory if full.is_dir() => {}
                Node::Directory => replace_with_directory(&full)?,
                Node::File { bytes, blocks } => {
                    remove(&full)?;
                    full.parent().map_or(Ok(()), create_dir)?;
                    let file = File::create(&full)?;
                    file.set_len(*bytes)?;
                    blocks.iter().try_for_each(|(offset, block)| file.write_all_at(block, *offset))?;
                }
            }
        }
        Ok(())
    }

    /// Makes the tree the only content of `root`.
    pub fn replace(&self, root: &Path) -> io::Result<()> {
        replace_with_directory(root)?;
        self.write(root)
    }

    pub fn filter(&self, keep: impl Fn(&Path) -> bool) -> Self {
        Self(self.0.iter().filter(|(path, _)| keep(path)).map(|(path, node)| (path.clone(), node.clone())).collect())
    }

    /// Returns a file, or a directory with everything in it.
    pub fn subtree(&self, top: &Path) -> Self {
        self.filter(|path| path.starts_with(top))
    }

    /// Returns the content of a directory, relative to that directory.
    pub fn content_of(&self, top: &Path) -> Self {
        let inner = |(path, node): (&PathBuf, &Node)| Some((path.strip_prefix(top).ok()?.to_owned(), node.clone()));
        Self(self.0.iter().filter(|(path, _)| *path != top).filter_map(inner).collect())
    }

    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.keys()
    }

    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter().filter(|(_, node)| **node != Node::Directory).map(|(path, _)| path)
    }

    /// Describes every difference between this tree and a later one.
    pub fn changes(&self, after: &Self) -> Vec<String> {
        let changed = self.0.iter().filter_map(|(path, node)| match after.0.get(path) {
            None => Some(format!("deleted {}", path.display())),
            Some(other) => (other != node).then(|| format!("modified {}", path.display())),
        });
        let created = after.paths().filter(|path| !self.0.contains_key(*path));
        changed.chain(created.map(|path| format!("created {}", path.display()))).collect()
    }
}

fn read_file(path: &Path) -> io::Result<Node> {
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    let (mut offset, mut blocks, mut buffer) = (0, Vec::new(), [0; BLOCK_BYTES]);
    while offset < bytes {
        // Holes are skipped, because each of etcd's WAL files has one of 64 MB.
        offset = match seek(&file, SeekFrom::Data(offset)) {
            Ok(data) => data - data % BLOCK_BYTES as u64,
            Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        let count = file.read_at(&mut buffer, offset)?;
        if buffer[..count] != ZEROES[..count] {
            blocks.push((offset, buffer[..count].to_vec()));
        }
        offset += BLOCK_BYTES as u64;
    }
    Ok(Node::File { bytes, blocks: Arc::new(blocks) })
}

/// Lists everything below `root`, sorted, relative to `root`.
pub fn list(root: &Path) -> io::Result<Vec<PathBuf>> {
    let (mut paths, mut pending) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(dir) = pending.pop() {
        let entries = match fs::read_dir(root.join(&dir)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let path = dir.join(entry?.file_name());
            if root.join(&path).is_dir() {
                pending.push(path.clone());
            }
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Returns the path with each number replaced by `N`, so that all WAL segments share one pattern.
pub fn pattern(path: &Path) -> String {
    let is_number = |word: &str| {
        word.bytes().all(|byte| byte.is_ascii_hexdigit())
            && (word.len() >= 8 || word.bytes().any(|byte| byte.is_ascii_digit()))
    };
    let mut pattern = String::new();
    for piece in path.to_string_lossy().split_inclusive(|c: char| !c.is_ascii_alphanumeric()) {
        let word = piece.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        pattern += if is_number(word) { "N" } else { word };
        pattern += &piece[word.len()..];
    }
    pattern
}

/// Like `rm -rf`.
pub fn remove(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Like `mkdir -p -m 700`.
pub fn create_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

pub fn replace_with_directory(path: &Path) -> io::Result<()> {
    remove(path)?;
    create_dir(path)
}

/// Like `mv -T`, after it has removed the target and created the target's parent.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    remove(to)?;
    to.parent().map_or(Ok(()), create_dir)?;
    fs::rename(from, to)
}
