//! Checks the layering of the modules inside the programs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use lockstep_tidy::{files, product_code, root};
use regex::Regex;

/// The top-level modules of each program. A module may use only those on later lines, and those in its own string.
const PROGRAMS: [(&str, &[&[&str]]); 3] = [
    (
        "replica/runtime/src",
        &[
            &["lifecycle"],
            &["host"],
            &[
                "core disk_probe job_runner key log_writer machine measured peers process resources status task_runner trace",
            ],
            &["own_address", "site"],
            &["args", "metrics"],
            &["error"],
        ],
    ),
    (
        "operator/src",
        &[
            &["runtime"],
            &["observe", "apply"],
            &["state"],
            &["features"],
            &["cluster"],
            &["conditions"],
            &["decide"],
            &["build"],
            &["model"],
        ],
    ),
    (
        "tools/cli/src",
        &[
            &["entry"],
            &["kubectl"],
            &["program"],
            &["commands"],
            &["connect"],
            &["view", "local"],
            &["files", "output"],
            &["error", "latency", "signals", "values"],
            &["text"],
        ],
    ),
];

/// The directories whose modules may use each other, but not in a cycle.
const ACYCLIC: [(&str, &str); 2] = [("tools/cli/src", "commands"), ("operator/src", "features")];

/// The layers that use no socket, file, clock or random number.
const PURE: [&str; 5] = [
    "operator/src/conditions",
    "operator/src/decide",
    "operator/src/build",
    "operator/src/model",
    "tools/cli/src/view",
];

/// The names from the crate root to a module or an item.
type Path = Vec<String>;

/// Returns the paths in `code` that start with `crate` or `super`, with the groups of `use` declarations expanded.
fn paths(module: &Path, code: &str) -> Vec<Path> {
    static PATTERNS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
        [r"\b(?:crate|super)(?:::[\w*]+)*(?:::\{[^;]*\})?", r"\w+|[{},]"].map(|it| Regex::new(it).expect("valid regex"))
    });
    let [start, token] = &*PATTERNS;
    let mut found = Vec::new();
    for tree in start.find_iter(code).map(|tree| tree.as_str()).filter(|tree| tree.contains("::")) {
        let (mut path, mut groups) = (module.clone(), Vec::new());
        for token in token.find_iter(tree).map(|token| token.as_str()).chain([","]) {
            match token {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                "{" => groups.push(path.len()),
                "}" => drop(groups.pop()),
                "," => {
                    found.push(path.clone());
                    path.truncate(groups.last().copied().unwrap_or(0));
                }
                name => path.push(name.to_owned()),
            }
        }
    }
    found
}

/// Returns what each module of a program uses. A name that the crate root re-exports counts as its definition.
fn imports(directory: &str) -> BTreeMap<Path, Vec<Path>> {
    let (directory, mut imports, mut exported) = (root().join(directory), BTreeMap::new(), Vec::new());
    for file in files(&[".rs"]) {
        let Ok(relative) = file.strip_prefix(&directory) else { continue };
        let (name, code) = (relative.with_extension("").display().to_string(), product_code(&file));
        let module: Path = name.trim_end_matches("/mod").split('/').map(str::to_owned).collect();
        if name == "lib" || name == "main" {
            exported.extend(paths(&Path::new(), &code));
        } else if !code.is_empty() {
            imports.insert(module.clone(), paths(&module, &code));
        }
    }
    for path in imports.values_mut().flatten() {
        if let Some(definition) = exported.iter().find(|definition| definition.last() == path.first()) {
            path.clone_from(definition);
        }
    }
    imports
}

#[test]
fn paths_are_expanded_and_resolved() {
    let code = "use crate::{a, b::{c, D}};\npub(crate) fn f() { super::super::e::g() }";
    let found: Vec<String> = paths(&vec!["x".into(), "y".into()], code).iter().map(|path| path.join("::")).collect();
    assert_eq!(found, ["a", "b::c", "b::D", "e::g"]);
}

#[test]
fn imports_between_modules_point_down() {
    let mut upward = Vec::new();
    for (directory, layers) in PROGRAMS {
        let place = |path: &Path| {
            let has_module = |group: &&str| group.split(' ').any(|name| name == path[0]);
            let found = layers
                .iter()
                .enumerate()
                .find_map(|(layer, groups)| Some((layer, groups.iter().position(has_module)?)));
            found.unwrap_or_else(|| panic!("{directory}: give {} a place in PROGRAMS", path[0]))
        };
        let imports = imports(directory);
        assert!(imports.len() > 50, "only {} modules were found in {directory}", imports.len());
        for (module, used) in imports {
            let own = place(&module);
            // The empty path is a glob of the crate root, which would hide what it imports.
            let is_upward = |path: &&Path| path.is_empty() || (place(path) != own && place(path).0 <= own.0);
            let describe = |path: &Path| format!("{directory}: {} may not use {}", module.join("::"), path.join("::"));
            upward.extend(used.iter().filter(is_upward).map(describe));
        }
    }
    assert!(upward.is_empty(), "{}", upward.join("\n"));
}

#[test]
fn commands_and_features_form_no_cycle() {
    for (directory, parent) in ACYCLIC {
        let child = |path: &Path| path.get(1).filter(|_| path[0] == parent).cloned();
        let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (module, used) in imports(directory) {
            let Some(name) = child(&module) else { continue };
            assert!(used.iter().all(|path| *path != [parent]), "{name} imports all of {parent}, which hides its uses");
            uses.entry(name.clone()).or_default().extend(used.iter().filter_map(child).filter(|other| *other != name));
        }
        assert!(uses.len() > 3, "only {uses:?} were found");
        while let Some((leaf, _)) = uses.iter().find(|(_, used)| used.iter().all(|other| !uses.contains_key(other))) {
            uses.remove(&leaf.clone());
        }
        assert!(uses.is_empty(), "{directory}/{parent} has a cycle among {uses:?}");
    }
}

#[test]
fn pure_layers_do_no_io() {
    let impure = r"\b(?:async|Api|rand::|tokio::|kube::Client|std::(?:fs|env|process|thread))\b|::now\b|\.elapsed\(";
    let (impure, files) = (Regex::new(impure).expect("valid regex"), files(&[".rs"]));
    for layer in PURE.map(|layer| root().join(layer)) {
        assert!(layer.is_dir(), "{} does not exist", layer.display());
        for file in files.iter().filter(|file| file.starts_with(&layer)) {
            assert_eq!(impure.find(&product_code(file)).map(|found| found.as_str()), None, "{}", file.display());
        }
    }
}
