//! The list of an SDK's files with their digests, which tells a user's edits from the differences between versions.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use sha2::{Digest, Sha256};

use crate::Language;

/// The name of the list in a copy of the SDK.
pub const FILE: &str = "MANIFEST";

macro_rules! released {
    ($language:literal) => {
        [
            include_str!(concat!("released/", $language, "-0.1.1")),
            include_str!(concat!("released/", $language, "-0.1.2")),
        ]
    };
}

/// A version of an SDK.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub version: String,
    /// The [`digest`] of each path.
    pub files: BTreeMap<String, String>,
}

/// Returns the SHA-256 of a file in hexadecimal. An editor or Git may have changed its line ends, or added a byte order
/// mark, and neither counts.
pub fn digest(content: &[u8]) -> String {
    let mut hasher = Sha256::new();
    let content = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content);
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        match line.strip_suffix(b"\r\n") {
            Some(text) => {
                hasher.update(text);
                hasher.update(b"\n");
            }
            None => hasher.update(line),
        }
    }
    hasher.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Manifest {
    pub fn of(version: &str, files: &[(String, Vec<u8>)]) -> Self {
        let files = files.iter().map(|(path, content)| (path.clone(), digest(content))).collect();
        Manifest { version: version.to_owned(), files }
    }

    /// Returns the releases whose copies have no list of their own. Release 0.1.0 had no SDKs.
    pub fn released(language: Language) -> Vec<Self> {
        let texts = match language {
            Language::Rust => released!("rust"),
            Language::Go => released!("go"),
            Language::TypeScript => released!("typescript"),
            Language::Python => released!("python"),
        };
        texts.map(|text| Self::parse(text).expect("a test reads these lists")).into()
    }

    /// Reads what [`Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.trim_start_matches('\u{feff}').lines().filter(|line| !line.is_empty());
        let version = lines.next()?.strip_prefix("version ")?.to_owned();
        let entry = |line: &str| line.split_once("  ").map(|(digest, path)| (path.to_owned(), digest.to_owned()));
        Some(Manifest { version, files: lines.map(entry).collect::<Option<_>>()? })
    }

    pub fn has(&self, path: &str, digest: &str) -> bool {
        self.files.get(path).is_some_and(|own| own == digest)
    }

    /// Compares the numbers of two versions, without suffixes such as `-rc.1`.
    pub fn is_newer_than(&self, other: &Manifest) -> bool {
        let numbers = |version: &str| -> Vec<Option<u64>> {
            version.split(['.', '-', '+']).take(3).map(|number| number.parse().ok()).collect()
        };
        numbers(&self.version) > numbers(&other.version)
    }
}

impl Display for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "version {}", self.version)?;
        self.files.iter().try_for_each(|(path, digest)| writeln!(f, "{digest}  {path}"))
    }
}
