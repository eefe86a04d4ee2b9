//! Creates projects and checks the errors that need no toolchain. `tests/machines/run` builds real projects.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use lockstep_project::{Error, Example, Language, build, create, create_example};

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
        assert!(
            tree(&directory.path().join("lockstep")) == tree(sdk.as_ref()),
            "the {language} template is incomplete"
        );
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
