//! Answers the questions of `lockstep_loader.py` about files, the time and random bytes.
//!
//! A question is a word, a space and its subject, usually a path. An answer is `=` and the result, or the name of an
//! error number.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Instant, UNIX_EPOCH};
use std::{fs, str};

use sha2::{Digest, Sha256};
use wasmtime::{Result, bail};

use crate::pack::interpreter::LoaderHost;
use crate::toolchain::sha256;

/// componentize-py links such a file into the component, or generates code for it.
const TOOL_FILES: [&str; 2] = ["-wasm32-wasi.so", "componentize-py.toml"];

pub(super) struct Files {
    /// The directories that the program sees below its root.
    mounts: BTreeMap<String, PathBuf>,
    /// Has at most one file for each path in the program, which projects share. It starts with the digests of the
    /// source and the bytecode. The time and size in a `.pyc` file could miss a quick edit.
    bytecode: PathBuf,
    /// The digest of the source that the program is compiling.
    compiling: [u8; 32],
    /// The size of the bytecode that the cache has gained.
    pub compiled_bytes: usize,
    pub warnings: String,
    started: Instant,
}

impl Files {
    /// The program sees the directories of the search path as `/0`, `/1` and so on.
    pub(super) fn new(base: &Path, search_path: Vec<PathBuf>) -> Files {
        let provided = ["bundled", "python", "world"].map(|name| (name.to_owned(), base.join(name)));
        let mounts = (0..).map(|index: usize| index.to_string()).zip(search_path).chain(provided);
        let mounts = mounts.filter_map(|(name, path)| Some((name, path.canonicalize().ok()?))).collect();
        Files {
            mounts,
            bytecode: base.join("bytecode"),
            compiling: [0; 32],
            compiled_bytes: 0,
            warnings: String::new(),
            started: Instant::now(),
        }
    }

    /// Returns the real path of a file. As in WASI, neither `..` nor a symbolic link leads out of a mount.
    fn resolve(&self, path: &Path, follows_link: bool) -> io::Result<PathBuf> {
        let mut parts = path.components().skip_while(|part| matches!(part, Component::RootDir | Component::CurDir));
        let mount = parts.next().and_then(|name| self.mounts.get(name.as_os_str().to_str()?));
        let mount = mount.ok_or(ErrorKind::NotFound)?;
        let rest = PathBuf::from_iter(parts);
        let real = match (rest.parent(), rest.file_name()) {
            (Some(parent), Some(name)) if !follows_link => mount.join(parent).canonicalize()?.join(name),
            _ => mount.join(rest).canonicalize()?,
        };
        if real.starts_with(mount) { Ok(real) } else { Err(ErrorKind::PermissionDenied.into()) }
    }

    fn answer(&mut self, question: &str, path: &Path) -> io::Result<Vec<u8>> {
        match question {
            "time" => Ok(UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos().to_string().into()),
            "elapsed" => Ok(self.started.elapsed().as_nanos().to_string().into()),
            "random" => {
                let size: u16 = path.to_string_lossy().parse().map_err(|_| ErrorKind::Unsupported)?;
                let mut bytes = vec![0; size.into()];
                fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
                Ok(bytes)
            }
            "read" => fs::read(self.resolve(path, true)?),
            "list" => list(&self.resolve(path, true)?),
            "stat" | "lstat" => {
                let follows_link = question == "stat";
                let stat = fs::symlink_metadata(self.resolve(path, follows_link)?)?;
                let text =
                    format!("{} {} {} {} {}", stat.mode(), stat.ino(), stat.size(), stat.mtime(), stat.mtime_nsec());
                Ok(text.into())
            }
            "code" => self.code(path),
            _ => Err(ErrorKind::Unsupported.into()),
        }
    }

    /// Returns `b` and the bytecode of a module, or `s` and its source.
    fn code(&mut self, path: &Path) -> io::Result<Vec<u8>> {
        let source = fs::read(self.resolve(path, true)?)?;
        self.compiling = Sha256::digest(&source).into();
        let cached = fs::read(self.bytecode_of(path.as_os_str().as_bytes())).unwrap_or_default();
        // The bytecode counts only if it comes from this source, and matches its own digest.
        if let Some(rest) = cached.strip_prefix(&self.compiling)
            && let Some((digest, bytecode)) = rest.split_first_chunk::<32>()
            && Sha256::digest(bytecode)[..] == digest[..]
        {
            return Ok([b"b", bytecode].concat());
        }
        Ok([b"s", &source[..]].concat())
    }

    fn bytecode_of(&self, path: &[u8]) -> PathBuf {
        self.bytecode.join(&sha256(path)[..32])
    }
}

/// Returns the names in a directory, each with a zero byte behind it.
fn list(directory: &Path) -> io::Result<Vec<u8>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.extend(entry?.file_name().as_bytes());
        if TOOL_FILES.iter().any(|suffix| names.ends_with(suffix.as_bytes())) {
            return Err(ErrorKind::Unsupported.into());
        }
        names.push(0);
    }
    Ok(names)
}

impl LoaderHost for Files {
    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut words = key.splitn(2, |byte| *byte == b' ');
        let question = words.next().unwrap_or_default();
        let subject = words.next().unwrap_or_default();
        if question == b"warn" {
            self.warnings += &format!("warning: {}\n", String::from_utf8_lossy(subject));
            return Ok(Some(b"=".into()));
        }
        let answer = self.answer(str::from_utf8(question)?, Path::new(OsStr::from_bytes(subject)));
        Ok(Some(match answer {
            Ok(result) => [b"=", &result[..]].concat(),
            Err(error) => match error.kind() {
                ErrorKind::NotFound => "ENOENT".into(),
                ErrorKind::NotADirectory => "ENOTDIR".into(),
                ErrorKind::IsADirectory => "EISDIR".into(),
                ErrorKind::PermissionDenied => "EACCES".into(),
                _ => bail!(error),
            },
        }))
    }

    /// Keeps the bytecode of a path, if the cache is writable.
    fn put(&mut self, path: &[u8], bytecode: &[u8]) -> Result<()> {
        let keep = || -> io::Result<()> {
            fs::create_dir_all(&self.bytecode)?;
            let file = tempfile::NamedTempFile::new_in(&self.bytecode)?;
            fs::write(&file, [&self.compiling[..], &Sha256::digest(bytecode), bytecode].concat())?;
            Ok(file.into_temp_path().persist(self.bytecode_of(path))?)
        };
        if keep().is_ok() {
            self.compiled_bytes += bytecode.len();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn bytecode_serves_only_its_source_and_only_intact() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = Files::new(directory.path(), vec![directory.path().to_owned()]);
        let mut code = |source: &str, compiled: Option<&str>| {
            fs::write(directory.path().join("a.py"), source).unwrap();
            let answer = files.get(b"code /0/a.py").unwrap().unwrap();
            compiled.inspect(|compiled| files.put(b"/0/a.py", compiled.as_bytes()).unwrap());
            String::from_utf8(answer).unwrap()
        };
        assert_eq!([code("one", Some("1")), code("one", None), code("two", Some("2"))], ["=sone", "=b1", "=stwo"]);
        let kept = fs::read_dir(directory.path().join("bytecode")).unwrap().next().unwrap().unwrap().path();
        fs::write(&kept, &fs::read(&kept).unwrap()[..64]).unwrap();
        assert_eq!(code("two", None), "=stwo");
    }

    #[test]
    fn program_reads_only_inside_its_mounts() {
        let directory = tempfile::tempdir().unwrap();
        let project = directory.path().join("project");
        fs::create_dir_all(project.join("package")).unwrap();
        fs::write(project.join("package/data"), "inside").unwrap();
        fs::write(directory.path().join("secret"), "outside").unwrap();
        symlink("package/data", project.join("near")).unwrap();
        symlink("../secret", project.join("far")).unwrap();
        let mut files = Files::new(directory.path(), vec![project.clone()]);
        let mut ask = |question: &str| files.get(question.as_bytes()).map(|it| String::from_utf8(it.unwrap()).unwrap());
        let secret = format!("read {}/secret", directory.path().display());
        for (question, answer) in [
            ("read /0/near", "=inside"),
            ("read 0/package/../package/data", "=inside"),
            ("list /0/package", "=data\0"),
            ("read /0/far", "EACCES"),
            ("stat /0/../secret", "EACCES"),
            ("lstat /0/../secret", "EACCES"),
            ("lstat /0/..", "EACCES"),
            (&secret, "ENOENT"),
            ("read /0/package", "EISDIR"),
            ("list /0/near", "ENOTDIR"),
        ] {
            assert_eq!(ask(question).unwrap(), answer, "{question}");
        }
        assert_eq!(ask("lstat /0/far").unwrap().split(' ').nth(2), Some("9"));

        fs::write(project.join("fast.cpython-314-wasm32-wasi.so"), "").unwrap();
        assert!(ask("list /0").is_err());
    }
}
