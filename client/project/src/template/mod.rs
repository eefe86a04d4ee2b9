//! The files of a new project: the bank from `examples/machines`, and a copy of the SDK from `sdk`.

use crate::Language;

/// Relative paths and their content.
type Files = &'static [(&'static str, &'static str)];

macro_rules! embed {
    ($directory:literal: $($path:literal),+ $(,)?) => {
        &[$(($path, include_str!(concat!("../../../../", $directory, "/", $path)))),+]
    };
}

/// The files that are the same in every language.
const COMMON: Files = embed!("examples/machines/bank-go": "service.yaml", "requests.jsonl");

struct Template {
    project: Files,
    sdk: Files,
    /// Lines of `.gitignore`.
    ignored: &'static str,
}

const GO: Template = Template {
    project: embed!("examples/machines/bank-go": "go.mod", "machine.go", "machine_test.go"),
    sdk: embed!("sdk/go":
        "go.mod", "context.go", "decode.go", "encode.go", "ended.go", "exports_wasip1.go", "fields.go",
        "goroutines_wasip1.go", "imports_wasip1.go", "machine.go", "machinetest/clock.go", "machinetest/goroutines.go",
        "machinetest/service.go", "machinetest/transaction.go", "workers_wasip1.go",
    ),
    ignored: "",
};

const RUST: Template = Template {
    project: embed!("examples/machines/bank-rust": "Cargo.lock", "Cargo.toml", "src/lib.rs"),
    sdk: embed!("sdk/rust":
        "Cargo.toml", "src/abi.rs", "src/context.rs", "src/encoding/check.rs", "src/encoding/keys.rs",
        "src/encoding/literal.rs", "src/encoding/mod.rs", "src/lib.rs", "src/testing/host.rs", "src/testing/mod.rs",
    ),
    ignored: "/target/\n",
};

const TYPESCRIPT: Template = Template {
    project: embed!("examples/machines/bank-typescript": "machine.test.ts", "machine.ts", "package.json", "tsconfig.json"),
    sdk: embed!("sdk/typescript":
        "async.ts", "component.ts", "context.ts", "encoding.ts", "globals.ts", "host.d.ts", "index.ts", "json.ts",
        "machine.ts", "node.ts", "promises.ts", "routes.ts", "testing.ts", "types.ts", "utf8.ts",
    ),
    ignored: "/node_modules/\n",
};

const PYTHON: Template = Template {
    project: embed!("examples/machines/bank-python": "machine.py", "test_machine.py"),
    sdk: embed!("sdk/python/lockstep":
        "__init__.py", "_component.py", "_context.py", "_encoding.py", "_imports.py", "_loop.py", "_machine.py",
        "_random.py", "_routes.py", "_stdlib.py", "_work.py", "py.typed", "testing.py",
    ),
    ignored: "/.venv/\n__pycache__/\n",
};

/// Returns the relative paths and the content of a project's files.
pub fn files(language: Language, name: &str) -> Vec<(String, String)> {
    let template = match language {
        Language::Rust => RUST,
        Language::Go => GO,
        Language::TypeScript => TYPESCRIPT,
        Language::Python => PYTHON,
    };
    // With the suffix, no name collides with a keyword or a standard package. The quotes keep `no` a string in YAML.
    let rename = |text: &str| {
        text.replace("bank-machine", &format!("{name}-machine")).replace("name: bank\n", &format!("name: \"{name}\"\n"))
    };
    let readme = include_str!("README.md.in")
        .replace("{name}", name)
        .replace("{source}", language.source_file())
        .replace("{test}", language.test_command());
    let project = template.project.iter().chain(COMMON).map(|(path, text)| ((*path).to_owned(), rename(text)));
    let sdk = template.sdk.iter().map(|(path, text)| (format!("lockstep/{path}"), (*text).to_owned()));
    let ignored = format!("/*.wasm\n/.lockstep/\n{}", template.ignored);
    project.chain(sdk).chain([("README.md".to_owned(), readme), (".gitignore".to_owned(), ignored)]).collect()
}
