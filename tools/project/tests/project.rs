//! Creates projects and checks the errors that need no toolchain. `tests/machines/run` builds real projects.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use lockstep_project::{Error, Example, Language, build, create, create_example, update_sdk};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const DIGEST_OF_NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// Returns the source files below a directory by their relative paths.
fn tree(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let name = PathBuf::from(entry.file_name());
        if ["Cargo.lock", "__pycache__", "node_modules", "target"].iter().any(|generated| name == Path::new(generated))
        {
            continue;
        }
        if entry.path().is_dir() {
            files.extend(tree(&entry.path()).into_iter().map(|(path, content)| (name.join(path), content)));
        } else {
            files.insert(name, fs::read(entry.path()).unwrap());
        }
    }
    files
}

#[test]
fn project_has_its_name_and_the_whole_sdk() {
    for &language in Language::ALL {
        let directory = tempfile::tempdir().unwrap();
        create(directory.path(), "no", language).unwrap();
        let sdk = format!("{}/../../examples/machines/bank-{language}/lockstep", env!("CARGO_MANIFEST_DIR"));
        let mut expected = tree(sdk.as_ref());
        if let Some(text) = expected.get_mut(Path::new("Cargo.toml")) {
            *text = String::from_utf8_lossy(text).replace("0.0.0", VERSION).into();
        }
        let mut copy = tree(&directory.path().join("lockstep"));
        assert!(copy.remove(Path::new("MANIFEST")).unwrap().starts_with(format!("version {VERSION}\n").as_bytes()));
        assert!(copy == expected, "the {language} template is incomplete");
        assert!(directory.path().join(language.source_file()).is_file());
        assert!(fs::read_to_string(directory.path().join("service.yaml")).unwrap().contains("  name: \"no\"\n"));
        assert_eq!(language.name().parse::<Language>().unwrap(), language);
    }
}

#[test]
fn example_is_the_same_service_in_every_language() {
    for &example in Example::ALL {
        let common_files = |language: Language| {
            let directory = tempfile::tempdir().unwrap();
            create_example(directory.path(), "shop", language, example).unwrap();
            assert!(directory.path().join(language.source_file()).is_file());
            ["service.yaml", "requests.jsonl"].map(|file| fs::read_to_string(directory.path().join(file)).unwrap())
        };
        let expected = common_files(Language::Go);
        assert!(expected[0].contains("  name: \"shop\"\n"));
        assert_eq!(expected[0].contains("destinations"), example == Example::Orders);
        for &language in Language::ALL {
            assert_eq!(common_files(language), expected, "{example}-{language}");
        }
        assert_eq!(example.name().parse::<Example>().unwrap(), example);
    }
}

#[test]
fn invalid_name_creates_nothing() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["", "Bank", "1bank", "bank-", "my_bank", "my bank", "../bank", "bänk", &"b".repeat(51)] {
        let result = create(&directory.path().join("project"), name, Language::Go);
        assert!(matches!(result, Err(Error::InvalidName(_))), "{name}");
    }
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
}

#[test]
fn existing_file_stops_the_creation_before_any_write() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("README.md"), "mine").unwrap();
    assert!(matches!(create(directory.path(), "bank", Language::Rust), Err(Error::Exists(_))));
    assert_eq!(tree(directory.path()), BTreeMap::from([("README.md".into(), b"mine".to_vec())]));
}

#[test]
fn build_names_what_is_wrong_with_the_directory() {
    let directory = tempfile::tempdir().unwrap();
    let project = directory.path().join("bank");
    let fails_with = |cause: &str| {
        let message = build(&project).unwrap_err().to_string();
        assert!(message.contains(cause), "{message}");
    };
    fails_with("cannot open");
    fs::create_dir(&project).unwrap();
    fails_with("not a state machine project");
    create(&project, "bank", Language::Go).unwrap();
    fs::write(project.join("service.yaml"), "spec: {stateMachine: {builtin: KeyValue}}").unwrap();
    fails_with("sha256 is missing");
    fs::write(project.join("machine.py"), "").unwrap();
    fails_with("both go.mod and machine.py");
}

/// Returns a new project, and the files of its SDK.
fn new_project(language: Language) -> (tempfile::TempDir, BTreeMap<PathBuf, Vec<u8>>) {
    let directory = tempfile::tempdir().unwrap();
    create(directory.path(), "bank", language).unwrap();
    let sdk = tree(&directory.path().join("lockstep"));
    (directory, sdk)
}

/// Turns a Rust project's SDK into an older one. `tests/machines/run --long` updates those of the real releases.
fn go_back(sdk: &Path) {
    let manifest = fs::read_to_string(sdk.join("MANIFEST")).unwrap();
    let kept = manifest.lines().skip(1).filter(|line| !line.ends_with("/context.rs") && !line.ends_with("/entries.rs"));
    let mut manifest = kept.fold("version 0.1.0\n".to_owned(), |text, line| text + line + "\n");
    fs::remove_file(sdk.join("src/entries.rs")).unwrap();
    for path in ["src/context.rs", "src/routes.rs"] {
        fs::write(sdk.join(path), "").unwrap();
        manifest += &format!("{DIGEST_OF_NOTHING}  {path}\n");
    }
    fs::write(sdk.join("MANIFEST"), manifest).unwrap();
}

#[test]
fn update_turns_an_old_sdk_into_the_current_one() {
    let (project, current) = new_project(Language::Rust);
    go_back(&project.path().join("lockstep"));
    let updated = update_sdk(project.path(), false).unwrap();
    assert_eq!((updated.previous.as_deref(), updated.changed, updated.backup), (Some("0.1.0"), 3, None));
    assert!(tree(&project.path().join("lockstep")) == current);
}

#[test]
fn current_sdk_is_recognised_with_and_without_its_manifest() {
    for &language in Language::ALL {
        let (project, current) = new_project(language);
        for _ in 0..2 {
            let updated = update_sdk(project.path(), false).unwrap();
            assert_eq!((updated.previous.as_deref(), updated.changed), (Some(VERSION), 0));
            assert!(tree(&project.path().join("lockstep")) == current);
            fs::remove_file(project.path().join("lockstep/MANIFEST")).unwrap();
        }
    }
}

#[test]
fn update_overwrites_an_edit_only_by_force_and_saves_it() {
    let (project, mut current) = new_project(Language::Rust);
    let (project, sdk) = (project.path(), project.path().join("lockstep"));
    go_back(&sdk);
    // The current version has moved the second file, and added the third.
    let edited = ["src/context.rs", "src/entries.rs", "src/routes.rs"];
    edited.iter().chain(&["notes.txt"]).for_each(|path| fs::write(sdk.join(path), "mine").unwrap());
    let crlf = fs::read_to_string(sdk.join("src/lib.rs")).unwrap().replace('\n', "\r\n");
    current.insert("src/lib.rs".into(), format!("\u{feff}{crlf}").into());
    fs::write(sdk.join("src/lib.rs"), &current[Path::new("src/lib.rs")]).unwrap();
    fs::remove_file(sdk.join("src/abi.rs")).unwrap();

    let before = tree(project);
    assert!(matches!(update_sdk(project, false), Err(Error::EditedSdk(files)) if files == edited));
    assert!(tree(project) == before);

    let backup = update_sdk(project, true).unwrap().backup.unwrap();
    assert_eq!(tree(&backup), edited.map(|path| (path.into(), b"mine".to_vec())).into());
    current.insert("notes.txt".into(), b"mine".to_vec());
    assert!(tree(&sdk) == current);

    fs::write(sdk.join(edited[0]), "again").unwrap();
    assert_ne!(update_sdk(project, true).unwrap().backup.unwrap(), backup);
    assert_eq!(fs::read(backup.join(edited[0])).unwrap(), b"mine");
}

#[test]
fn update_follows_the_manifest_of_a_copy() {
    let (project, current) = new_project(Language::Go);
    let (project, sdk) = (project.path(), project.path().join("lockstep"));
    let files = format!("{DIGEST_OF_NOTHING}  context.go\r\n{DIGEST_OF_NOTHING}  gone.go\r\n");
    ["context.go", "gone.go"].iter().for_each(|path| fs::write(sdk.join(path), "").unwrap());

    fs::write(sdk.join("MANIFEST"), format!("version 0.100.0\r\n{files}")).unwrap();
    assert!(matches!(update_sdk(project, false), Err(Error::NewerSdk(version)) if version == "0.100.0"));
    fs::write(sdk.join("MANIFEST"), format!("version {VERSION}\r\n{files}")).unwrap();
    assert_eq!(update_sdk(project, false).unwrap().changed, 2);
    assert!(tree(&sdk) == current);
}

#[test]
fn update_writes_through_no_link() {
    let (project, _) = new_project(Language::Go);
    let (project, sdk) = (project.path(), project.path().join("lockstep"));
    for (path, outside) in [(sdk.join("machinetest"), project.join("shared")), (sdk, project.join("all"))] {
        fs::rename(&path, &outside).unwrap();
        std::os::unix::fs::symlink(&outside, &path).unwrap();
        assert!(matches!(update_sdk(project, false), Err(Error::EditedSdk(_) | Error::NoSdkCopy(_))));
    }
}
