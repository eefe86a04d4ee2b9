//! The files of a new project: an example from `examples/machines`, and a copy of the SDK from `sdk`.

use std::ops::Range;

use crate::{Example, Language, sdk};

/// Paths in the repository and their positions in [`CONTENT`]. `build.rs` lists them.
static FILES: &[(&str, Range<usize>)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
static CONTENT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/content"));

/// Returns the relative paths and the content of a project's files.
pub fn files(language: Language, example: Example, name: &str) -> Vec<(String, Vec<u8>)> {
    let ignored = match language {
        Language::Rust => "/target/\n",
        Language::Go => "",
        Language::TypeScript => "/node_modules/\n",
        Language::Python => "/.venv/\n__pycache__/\n",
    };
    let mut files = vec![
        ("README.md".to_owned(), readme(language, example, name).into()),
        (".gitignore".to_owned(), format!("/*.wasm\n/.lockstep/\n{ignored}").into()),
    ];
    for (path, content) in below(&format!("examples/machines/{example}-{language}/")) {
        // With the suffix, no name collides with a keyword or a standard package. Quotes keep `no` a string in YAML.
        let text = with_version(content)
            .replace(&format!("{example}-machine"), &format!("{name}-machine"))
            .replace(&format!("name: {example}\n"), &format!("name: \"{name}\"\n"));
        files.push((path.to_owned(), text.into()));
    }
    files.extend(sdk::files(language).into_iter().map(|(path, content)| (format!("{}/{path}", sdk::COPY), content)));
    files
}

/// Returns the relative paths and the content of an SDK's source files.
pub fn sdk(language: Language) -> Vec<(String, Vec<u8>)> {
    let package = if language == Language::Python { "lockstep/" } else { "" };
    let directory = format!("sdk/{language}/{package}");
    below(&directory).map(|(path, content)| (path.to_owned(), with_version(content).into())).collect()
}

/// Gives the Rust SDK its version. The repository has none, so that a release need not change every lock file.
fn with_version(content: &[u8]) -> String {
    let entry = |version| format!("name = \"lockstep-sdk\"\nversion = \"{version}\"");
    String::from_utf8_lossy(content).replace(&entry("0.0.0"), &entry(sdk::VERSION))
}

/// Returns the embedded files below a directory of the repository, with their paths relative to it.
fn below(directory: &str) -> impl Iterator<Item = (&'static str, &'static [u8])> {
    FILES.iter().filter_map(move |(path, range)| Some((path.strip_prefix(directory)?, &CONTENT[range.clone()])))
}

fn readme(language: Language, example: Example, name: &str) -> String {
    let (summary, call, query) = match example {
        Example::Bank => {
            ("a small bank", r#"{"transfer":{"from":"a","to":"b","amount":5}}"#, r#"{"balance":{"account":"b"}}"#)
        }
        Example::Orders => {
            ("an order service", r#"{"restock":{"item":"tea","quantity":10,"price":3}}"#, r#"{"stock":{"item":"tea"}}"#)
        }
    };
    include_str!("README.md.in")
        .replace("{name}", name)
        .replace("{summary}", summary)
        .replace("{source}", language.source_file())
        .replace("{test}", language.test_command())
        .replace("{call}", call)
        .replace("{query}", query)
}
