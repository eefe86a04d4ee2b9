//! Finds the files that the build of a project may read.
//!
//! Those are the code and the manifests of the project's language, and the files that these name, wherever they are.
//! Any other file is ignored, so that a log or a page's output in the project cannot start one build after another:
//!
//! | Path | Watched | Reason |
//! |---|---|---|
//! | `machine.ts`, `lib/price.ts`, `package.json` | Yes | Code or a manifest |
//! | `rates.json`, `../shared/user.ts` | Yes | `machine.ts` imports them |
//! | `dev.log`, `machine.ts~`, `.machine.ts.swp` | No | Nothing names them |
//! | `machine.test.ts` | No | It is a test, and the machine does not import it |
//! | `page/app.ts` | No | It is beside an `index.html`, and the machine does not import it |

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use lockstep_project::Language;
use lockstep_types::Digest;
use regex::Regex;

use super::directory_of;

/// The files that a build may update, as well as read.
const LOCK_FILES: [&str; 2] = ["Cargo.lock", "package-lock.json"];
/// The manifests that can name a package in another directory.
const LINKING_MANIFESTS: [&str; 2] = ["Cargo.toml", "go.mod"];
const SCRIPT_EXTENSIONS: [&str; 8] = ["ts", "mts", "cts", "tsx", "js", "mjs", "cjs", "jsx"];

/// The state of the source at one moment, by canonical path.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Snapshot(BTreeMap<PathBuf, Version>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    stamp: Stamp,
    content: Digest,
}

/// What every save changes. Unlike the modification time, the time of the last status change cannot be set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    size: u64,
    changed: (i64, i64),
}

impl Stamp {
    fn of(file: &Metadata) -> Self {
        Stamp { inode: file.ino(), size: file.size(), changed: (file.ctime(), file.ctime_nsec()) }
    }
}

impl Snapshot {
    /// Returns a file that has been created, removed or written.
    pub fn saved_since<'a>(&'a self, earlier: &'a Snapshot) -> Option<&'a Path> {
        self.paths_with(earlier).find(|path| self.0.get(*path) != earlier.0.get(*path))
    }

    /// Like [`Self::saved_since`], but without what a build itself may do in between: update a lock file, or generate
    /// the same code again.
    pub fn edited_since<'a>(&'a self, earlier: &'a Snapshot) -> Option<&'a Path> {
        let mut paths = self.paths_with(earlier).filter(|path| !LOCK_FILES.contains(&name_of(path)));
        paths.find(|path| self.content(path) != earlier.content(path))
    }

    fn paths_with<'a>(&'a self, other: &'a Snapshot) -> impl Iterator<Item = &'a Path> {
        self.0.keys().chain(other.0.keys()).map(PathBuf::as_path)
    }

    fn content(&self, path: &Path) -> Option<Digest> {
        self.0.get(path).map(|version| version.content)
    }
}

/// The source of one project.
pub struct Sources {
    project: PathBuf,
    language: Language,
    /// The files and directories that never count. They need not exist yet.
    excluded: Vec<PathBuf>,
    /// The files of the last scan, which are read again only when their stamps change.
    known: BTreeMap<PathBuf, SourceFile>,
}

struct SourceFile {
    version: Version,
    /// The paths that the file may name. Most of them do not exist.
    references: BTreeSet<PathBuf>,
}

impl Sources {
    pub fn new(project: &Path, language: Language, excluded: Vec<PathBuf>) -> Self {
        Sources { project: project.to_owned(), language, excluded, known: BTreeMap::new() }
    }

    /// Returns the present state. A file that cannot be read counts as missing.
    pub fn scan(&mut self) -> Snapshot {
        // Canonical paths also end the cycles of links and of imports.
        let mut visited: BTreeSet<PathBuf> = self.excluded.iter().filter_map(|path| path.canonicalize().ok()).collect();
        let mut found = BTreeMap::new();
        let mut pending = vec![self.project.clone()];
        while let Some(path) = pending.pop() {
            let Ok(metadata) = fs::metadata(&path) else { continue };
            let Ok(path) = path.canonicalize() else { continue };
            if !visited.insert(path.clone()) {
                continue;
            }
            if metadata.is_dir() {
                pending.extend(self.entries(&path));
            } else if metadata.is_file()
                && let Some(file) = self.read(&path, Stamp::of(&metadata))
            {
                // A word in code can happen to be the name of a directory.
                let links_packages = LINKING_MANIFESTS.contains(&name_of(&path));
                let is_package = |named: &Path| links_packages && named.join(name_of(&path)).is_file();
                let named = file.references.iter().filter(|named| named.is_file() || is_package(named));
                pending.extend(named.cloned());
                found.insert(path, file);
            }
        }
        self.known = found;
        Snapshot(self.known.iter().map(|(path, file)| (path.clone(), file.version)).collect())
    }

    /// Returns the code, the manifests and the subdirectories to search in a directory.
    fn entries(&self, directory: &Path) -> Vec<PathBuf> {
        let is_wanted = |path: &PathBuf| {
            if name_of(path).starts_with('.') {
                return false;
            }
            if path.is_dir() { self.may_hold_code(path) } else { self.is_input(path) }
        };
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(is_wanted).collect()
    }

    fn may_hold_code(&self, directory: &Path) -> bool {
        let has = |name: &str| directory.join(name).exists();
        let holds_packages = name_of(directory) == "node_modules" || has("pyvenv.cfg");
        // Elsewhere, `target` can be the name of a module.
        let is_cargo_output = name_of(directory) == "target" && directory.with_file_name("Cargo.toml").exists();
        let is_page = self.language == Language::TypeScript && has("index.html");
        !(holds_packages || is_cargo_output || has("CACHEDIR.TAG") || is_page)
    }

    fn is_input(&self, path: &Path) -> bool {
        let is_test = name_of(path).contains(".test.") || name_of(path).ends_with("_test.go");
        self.is_manifest(path) || (self.is_code(path) && !is_test)
    }

    fn is_code(&self, path: &Path) -> bool {
        let extension = path.extension().and_then(OsStr::to_str).unwrap_or_default();
        match self.language {
            Language::Rust => extension == "rs",
            Language::Go => extension == "go",
            Language::Python => extension == "py",
            // The build does not check types, so declarations have no effect on it.
            _ => SCRIPT_EXTENSIONS.contains(&extension) && !name_of(path).ends_with(".d.ts"),
        }
    }

    fn is_manifest(&self, path: &Path) -> bool {
        let manifests: &[&str] = match self.language {
            Language::Rust => &["Cargo.toml", "Cargo.lock", "rust-toolchain.toml"],
            Language::Go => &["go.mod", "go.sum", "go.work"],
            Language::Python => &["pyproject.toml", "requirements.txt", "Pipfile.lock", "poetry.lock", "uv.lock"],
            _ => &["package.json", "tsconfig.json", "package-lock.json", "pnpm-lock.yaml", "yarn.lock"],
        };
        manifests.contains(&name_of(path))
    }

    fn read(&mut self, path: &Path, stamp: Stamp) -> Option<SourceFile> {
        if let Some(known) = self.known.remove(path)
            && known.version.stamp == stamp
        {
            return Some(known);
        }
        let bytes = fs::read(path).ok()?;
        let mut references = BTreeSet::new();
        if self.is_code(path) || LINKING_MANIFESTS.contains(&name_of(path)) {
            for word in possible_paths(&String::from_utf8_lossy(&bytes)) {
                references.extend(self.resolve(word, path));
            }
        }
        Some(SourceFile { version: Version { stamp, content: Digest::of(&bytes) }, references })
    }

    /// Returns what a relative path in the file `origin` can mean.
    fn resolve(&self, word: &str, origin: &Path) -> Vec<PathBuf> {
        let written = origin.with_file_name(word);
        if self.language != Language::TypeScript || !word.starts_with('.') {
            return vec![written];
        }
        // An import can leave out the extension or `/index`, and can say `.js` for a TypeScript file.
        let stem = word.strip_suffix(".js").unwrap_or(word);
        let endings = [".ts", ".tsx", ".js", ".json", "/index.ts", "/index.js"];
        let completed = endings.map(|ending| origin.with_file_name(format!("{stem}{ending}")));
        completed.into_iter().chain([written]).collect()
    }
}

/// Returns a source file that was modified after a module was written, if the resource file belongs to a project.
pub fn modified_after_build(resource: &Path, module: &Path) -> Option<PathBuf> {
    let modified = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let built_at = modified(module)?;
    let project = directory_of(resource).canonicalize().ok()?;
    let language = Language::detect(&project).ok()?;
    // The build itself writes the resource, and a test can name the module.
    let outputs = vec![resource.to_owned(), module.to_owned()];
    let Snapshot(sources) = Sources::new(&project, language, outputs).scan();
    let newer = sources.keys().find(|source| modified(source).is_some_and(|modified_at| modified_at > built_at))?;
    Some(newer.strip_prefix(&project).unwrap_or(newer).to_owned())
}

/// Returns the words that look like relative paths: in quotes, after Go's `//go:embed`, or after `=>` in `go.mod`.
fn possible_paths(text: &str) -> impl Iterator<Item = &str> {
    static PLACES: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#""([^"\s]+)"|'([^'\s]+)'|//go:embed (.+)|=> +(\.\S+)"#).expect("a pattern"));
    let places = PLACES.captures_iter(text).map(|found| found.extract::<1>().1[0]);
    places.flat_map(str::split_whitespace).filter(|word| word.contains('.') && !word.starts_with('/'))
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::time::{Duration, UNIX_EPOCH};

    use tempfile::TempDir;

    use super::*;

    /// A project in the directory `app`, so that it can have neighbours.
    struct Project {
        parent: TempDir,
        sources: Sources,
    }

    impl Project {
        fn new(language: Language, files: &[(&str, &str)]) -> Self {
            let parent = TempDir::new().unwrap();
            let root = parent.path().join("app");
            fs::create_dir(&root).unwrap();
            let excluded = ["api.ts", "data", "service.yaml"].map(|name| root.join(name));
            let project = Project { sources: Sources::new(&root, language, excluded.into()), parent };
            for (name, text) in files {
                project.write(name, text);
            }
            project
        }

        fn path(&self, name: &str) -> PathBuf {
            self.parent.path().join("app").join(name)
        }

        fn write(&self, name: &str, text: &str) {
            fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
            fs::write(self.path(name), text).unwrap();
        }

        /// Saves as many editors do.
        fn replace(&self, name: &str, text: &str) {
            self.write("new", text);
            fs::rename(self.path("new"), self.path(name)).unwrap();
        }

        fn watched(&mut self) -> String {
            let parent = self.parent.path().canonicalize().unwrap();
            let paths = self.sources.scan().0.into_keys();
            let names = Vec::from_iter(paths.map(|path| path.strip_prefix(&parent).unwrap().display().to_string()));
            names.join(" ").replace("app/", "")
        }
    }

    #[test]
    fn files_of_editors_builds_pages_and_tests_are_ignored() {
        let mut project = Project::new(Language::TypeScript, &[("machine.ts", r#"// See "service.yaml"."#)]);
        let of_editors = [".machine.ts.swp", "machine.ts~", "#machine.ts#", ".#machine.ts", "4913", "machine.ts.tmp"];
        let of_builds = ["app.wasm", "service.yaml", "node_modules/a/a.js", "data/a.js", ".lockstep/a.js", "dev.log"];
        let of_pages = ["api.ts", "api.d.ts", "page/index.html", "page/src/app.tsx", "page/dist/app.js"];
        for name in [&of_editors[..], &of_builds, &of_pages, &["machine.test.ts"]].concat() {
            project.write(name, "");
        }
        assert_eq!(project.watched(), "machine.ts");
    }

    #[test]
    fn imports_are_followed_into_pages_and_out_of_the_project() {
        let machine = r#"import "./page/rules.js"; import '../shared'; import "./rates.json"; import "../later";"#;
        let mut project = Project::new(
            Language::TypeScript,
            &[
                ("machine.ts", machine),
                ("rates.json", ""),
                ("page/index.html", ""),
                ("page/rules.ts", r#"import "../machine.ts";"#),
                ("page/app.ts", ""),
                ("../shared/index.ts", r#"export * from "./user";"#),
                ("../shared/user.ts", ""),
                ("../shared/unused.ts", ""),
            ],
        );
        assert_eq!(project.watched(), "machine.ts page/rules.ts rates.json shared/index.ts shared/user.ts");
        project.write("../later.ts", "");
        assert!(project.watched().contains("later.ts"));
    }

    #[test]
    fn rust_has_its_path_dependencies_and_included_files() {
        let mut project = Project::new(
            Language::Rust,
            &[
                ("Cargo.toml", r#"common = { path = "../common" }"#),
                ("src/lib.rs", r#"include_str!("../rates.csv"); split("..")"#),
                ("src/target/mod.rs", ""),
                ("rates.csv", ""),
                ("target/out/generated.rs", ""),
                ("../common/Cargo.toml", ""),
                ("../common/src/lib.rs", ""),
                ("../other/lib.rs", ""),
            ],
        );
        let expected = "Cargo.toml rates.csv src/lib.rs src/target/mod.rs common/Cargo.toml common/src/lib.rs";
        assert_eq!(project.watched(), expected);
    }

    #[test]
    fn go_has_its_replacements_and_embedded_files() {
        let mut project = Project::new(
            Language::Go,
            &[
                ("go.mod", "replace common => ../common\n"),
                ("machine.go", "//go:embed a.txt b.txt\n"),
                ("machine_test.go", ""),
                ("a.txt", ""),
                ("b.txt", ""),
                ("page/node_modules/tool/tool.go", ""),
                ("../common/go.mod", ""),
                ("../common/common.go", ""),
            ],
        );
        assert_eq!(project.watched(), "a.txt b.txt go.mod machine.go common/common.go common/go.mod");
    }

    #[test]
    fn python_has_its_linked_packages_but_not_its_environment() {
        let mut project = Project::new(
            Language::Python,
            &[("machine.py", ""), ("env/pyvenv.cfg", ""), ("env/lib/six.py", ""), ("../sdk/routes.py", "")],
        );
        symlink("../sdk", project.path("lockstep")).unwrap();
        symlink(".", project.path("cycle")).unwrap();
        symlink("missing", project.path("broken.py")).unwrap();
        assert_eq!(project.watched(), "machine.py sdk/routes.py");
    }

    #[test]
    fn module_is_outdated_only_by_a_later_change_of_its_source() {
        let names = ["package.json", "machine.ts", "lib/price.ts", "app.wasm", "service.yaml", "machine.test.ts"];
        let project = Project::new(Language::TypeScript, &names.map(|name| (name, "")));
        let touch = |name: &str, second: u64| {
            let file = fs::File::options().write(true).open(project.path(name)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(second)).unwrap();
        };
        let outdated_by = || modified_after_build(&project.path("service.yaml"), &project.path("app.wasm"));
        for (second, name) in (1..).zip(names) {
            touch(name, second);
        }
        assert_eq!(outdated_by(), None);
        touch("lib/price.ts", 10);
        assert_eq!(outdated_by(), Some("lib/price.ts".into()));
    }

    #[test]
    fn build_may_rewrite_files_without_editing_them() {
        let mut project = Project::new(Language::Rust, &[("Cargo.lock", "1"), ("lib.rs", "1")]);
        let mut previous = project.sources.scan();
        assert_eq!(project.sources.scan(), previous);
        for (name, text, is_edit) in
            [("lib.rs", "1", false), ("Cargo.lock", "2", false), ("lib.rs", "2", true), ("other.rs", "", true)]
        {
            project.replace(name, text);
            let current = project.sources.scan();
            assert_eq!(current.saved_since(&previous).map(name_of), Some(name));
            assert_eq!(current.edited_since(&previous).is_some(), is_edit, "{name} {text}");
            previous = current;
        }
        fs::remove_file(project.path("other.rs")).unwrap();
        assert_eq!(project.sources.scan().edited_since(&previous).map(name_of), Some("other.rs"));
    }
}
