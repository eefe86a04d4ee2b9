//! Regenerates the CRDs in `crds/`, the chart's copies of them, and the pages of the manual about them.

use std::path::Path;
use std::process::ExitCode;

use lockstep_api::{crd, reference};

fn main() -> ExitCode {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let files = [
        (crd::CRD_FILE, crd::crd_yaml()),
        (crd::CHART_FILE, crd::chart_yaml()),
        (reference::FILE, reference::markdown()),
        (reference::TROUBLESHOOTING_FILE, reference::troubleshooting()),
    ];
    for (file, text) in files.into_iter().chain(crd::backup_files()) {
        let path = root.join(file);
        let directory = path.parent().expect("a file in a directory");
        if let Err(error) = std::fs::create_dir_all(directory).and_then(|()| std::fs::write(&path, text)) {
            eprintln!("crdgen: failed to write {}: {error}", path.display());
            return ExitCode::FAILURE;
        }
        println!("crdgen: wrote {file}");
    }
    ExitCode::SUCCESS
}
