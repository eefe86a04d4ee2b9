//! Builds a project and records the result in its resource file.

use std::path::{Path, PathBuf};

use lockstep_wasm::Module;

use crate::replace::replace;
use crate::resource::Resource;
use crate::{Error, Language, sdk, toolchain};

/// The result of a build.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Built {
    /// The project's language.
    pub language: Language,
    /// The component, inside the project's directory.
    pub path: PathBuf,
    /// The size of the component in bytes.
    pub size: usize,
    /// The SHA-256 of the component, in hexadecimal.
    pub sha256: String,
    /// The resource file that now has this SHA-256, if the project has one.
    pub resource: Option<PathBuf>,
}

/// Builds the project in `directory` as `NAME.wasm`, and sets the SHA-256 in its `service.yaml`.
///
/// `NAME` is the name of the service, or that of the directory if there is no `service.yaml`. The toolchain's messages
/// go to standard error, and so does a warning of an old SDK. The first TypeScript or Python build installs tools in
/// the user's cache directory.
///
/// # Errors
/// The toolchain is missing or fails, its output is not a valid machine, or `service.yaml` has no SHA-256 to replace.
/// The previous component and the resource file are then unchanged.
pub fn build(directory: &Path) -> Result<Built, Error> {
    let absolute = directory.canonicalize().map_err(Error::io("open", directory))?;
    let language = Language::detect(&absolute)?;
    let resource_path = directory.join("service.yaml");
    let mut file_name = match Resource::read(&resource_path)? {
        Some(resource) => resource.name.into(),
        None => absolute.file_name().unwrap_or("machine".as_ref()).to_owned(),
    };
    file_name.push(".wasm");

    let component = toolchain::compile(language, &absolute);
    // The compiler's output would hide an earlier warning, and an old SDK may be the cause of its errors.
    if let Some(warning) = sdk::warning(language, &absolute) {
        eprintln!("warning: {warning}");
    }
    let component = component?;
    let sha256 = Module::from_file(&component).map_err(Error::invalid_machine)?.id().to_string();

    // The user may have edited the file during the build.
    let resource = Resource::read(&resource_path)?;
    let path = directory.join(file_name);
    replace(&path, &component).map_err(Error::io("write", &path))?;
    if let Some(resource) = &resource {
        let text = resource.with_sha256(&sha256);
        replace(&resource_path, text.as_bytes()).map_err(Error::io("write", &resource_path))?;
    }
    Ok(Built { language, path, size: component.len(), sha256, resource: resource.map(|_| resource_path) })
}
