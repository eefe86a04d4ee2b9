//! Collects the files of the SDKs and the examples, which `src/template` embeds, and assembles the stub of WASI.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const DIRECTORIES: [&str; 2] = ["examples/machines", "sdk"];
/// What tools leave in those directories, apart from hidden files and components.
const GENERATED: [&str; 5] = ["__pycache__", "node_modules", "package-lock.json", "sdk/rust/Cargo.lock", "target"];

fn main() -> io::Result<()> {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    #[cfg(feature = "build")]
    assemble_stub(&out)?;

    env::set_current_dir("../..")?;
    let mut files = Vec::new();
    for directory in DIRECTORIES {
        println!("cargo::rerun-if-changed=../../{directory}");
        list(Path::new(directory), &mut files)?;
    }
    files.sort();
    let (mut content, mut index, mut end) = (Vec::new(), Vec::new(), 0);
    for file in files {
        let start = end;
        end += io::copy(&mut fs::File::open(&file)?, &mut content)?;
        index.push((file, start..end));
    }
    fs::write(out.join("content"), content)?;
    fs::write(out.join("files.rs"), format!("&{index:?}"))
}

#[cfg(feature = "build")]
fn assemble_stub(out: &Path) -> io::Result<()> {
    const STUB: &str = "src/pack/wasi.wat";
    println!("cargo::rerun-if-changed={STUB}");
    let stub = wat::parse_str(format!("(module {})", fs::read_to_string(STUB)?)).map_err(io::Error::other)?;
    fs::write(out.join("wasi.wasm"), stub)
}

/// Skips symbolic links, which lead from the examples to the SDKs.
fn list(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (path, kind, name) = (entry.path(), entry.file_type()?, entry.file_name().display().to_string());
        if name.starts_with('.') || name.ends_with(".wasm") || GENERATED.iter().any(|it| path.ends_with(it)) {
            continue;
        }
        if kind.is_dir() {
            list(&path, files)?;
        } else if kind.is_file() {
            files.push(path);
        }
    }
    Ok(())
}
