//! `lockstep machine new`, `build` and `update-sdk`, and the defaults that a project gives to other commands.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use lockstep_api::resource::Destination;
use lockstep_project::{Error, Example, Language};
use lockstep_types::CodeLimits;
use serde_json::json;

use crate::CliError;
use crate::files::module::{self, Target};
use crate::files::resource::read_service;
use crate::files::sources::modified_after_build;
use crate::output::Output;
use crate::text::one_line;

/// The name of a project's resource file.
pub const RESOURCE: &str = "service.yaml";

/// Arguments of `machine new`.
#[derive(Debug, Args)]
pub struct NewArgs {
    /// The name of the service and of the project's directory.
    name: String,
    /// The programming language.
    #[arg(short, long, ignore_case = true, value_parser = language())]
    language: Language,
    /// The state machine to start from. `orders` also calls an outside API.
    #[arg(long, default_value_t, value_parser = example())]
    example: Example,
}

fn example() -> impl TypedValueParser<Value = Example> {
    PossibleValuesParser::new(Example::ALL.iter().map(|example| example.name())).try_map(|name| name.parse::<Example>())
}

fn language() -> impl TypedValueParser<Value = Language> {
    PossibleValuesParser::new(Language::ALL.iter().map(|language| language.name()))
        .try_map(|name| name.parse::<Language>())
}

/// Arguments of `machine build`.
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// The project's directory.
    #[arg(value_name = "DIR", default_value = ".")]
    directory: PathBuf,
}

/// Arguments of `machine update-sdk`.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// The project's directory.
    #[arg(value_name = "DIR", default_value = ".")]
    directory: PathBuf,
    /// Also replace a newer SDK, and files that you have edited. The command saves those under .lockstep/.
    #[arg(long)]
    force: bool,
}

/// Creates a project.
///
/// # Errors
/// Fails if the name is invalid, or the directory already has one of the files.
pub fn new(NewArgs { name, language, example }: &NewArgs, output: Output) -> Result<(), CliError> {
    lockstep_project::create_example(Path::new(name), name, *language, *example).map_err(explain)?;
    let text = format!(
        "created project {name}; the state machine is in {name}/{}\n\nTo run it, and rebuild it at each \
         save:\n  cd {name}\n  lockstep dev {RESOURCE} --watch",
        language.source_file()
    );
    output.print(text.as_bytes(), &json!({"directory": name, "language": language.name()}))
}

/// Builds a project.
///
/// # Errors
/// Fails if the directory is not a project, or the build fails.
#[cfg(feature = "wasm")]
pub fn build(args: &BuildArgs, output: Output) -> Result<(), CliError> {
    let built = lockstep_project::build(&args.directory).map_err(explain)?;
    let path = shown(&built.path);
    let resource = built.resource.as_deref().map(shown);
    let mut text = format!("built {path} ({} KiB) with the SHA-256 {}", built.size.div_ceil(1024), built.sha256);
    if let Some(resource) = &resource {
        text += &format!("\n{resource} now names this code");
    }
    let value = json!({"file": path, "bytes": built.size, "sha256": built.sha256, "resource": resource});
    output.print(text.as_bytes(), &value)
}

#[cfg(not(feature = "wasm"))]
pub fn build(_: &BuildArgs, _: Output) -> Result<(), CliError> {
    Err(CliError::Usage(lockstep_wasm::NO_RUNTIME.to_owned()))
}

/// Updates a project's copy of the SDK.
///
/// # Errors
/// Fails if the project has no copy, or if the update would lose edits or a newer version.
pub fn update_sdk(args: &UpdateArgs, output: Output) -> Result<(), CliError> {
    let updated = lockstep_project::update_sdk(&args.directory, args.force).map_err(explain)?;
    let version = updated.version;
    let backup = updated.backup.as_deref().map(shown);
    let mut text = match &updated.previous {
        _ if updated.changed == 0 => format!("the SDK is already version {version}"),
        Some(previous) if previous != version => format!("updated the SDK from version {previous} to {version}"),
        _ => format!("updated the SDK to version {version}"),
    };
    if let Some(backup) = &backup {
        text += &format!("\nsaved your edited {} in {backup}", updated.edited.join(", "));
    }
    // The copies of 0.1.2 and earlier have no version.
    if updated.changed > 0 && updated.previous.is_none() {
        text += "\n\nRoutes now enforce their schemas: a reply loses the fields that its declared type lacks, and fails the \
                 call if it\ndoes not fit otherwise. Test each route, including the queries, before you deploy.";
    }
    if updated.changed > 0 {
        text += &format!("\n\nNext:\n  {}\n  lockstep machine build", updated.language.test_command());
    }
    let value = json!({
        "language": updated.language.name(),
        "previous": updated.previous,
        "version": version,
        "changedFiles": updated.changed,
        "editedFiles": updated.edited,
        "backup": backup,
    });
    output.print(text.as_bytes(), &value)
}

fn shown(path: &Path) -> String {
    path.strip_prefix(".").unwrap_or(path).display().to_string()
}

fn explain(error: Error) -> CliError {
    match error {
        Error::InvalidName(_) | Error::Exists(_) | Error::NotAProject(_) | Error::NoSdkCopy(_) => {
            CliError::Usage(error.to_string())
        }
        Error::EditedSdk(_) | Error::NewerSdk(_) => CliError::Unmet(error.to_string()),
        error => CliError::failed(error),
    }
}

/// Returns the module of the project in the current directory, which is the one that its resource names. It warns if
/// the source has changed since the build.
///
/// # Errors
/// Fails if there is no project, or it has not been built.
pub fn module_file() -> Result<PathBuf, CliError> {
    let Some(target) = target()? else {
        return Err(CliError::Usage(format!(
            "the current directory has no {RESOURCE} with spec.stateMachine.wasm; name the module's file"
        )));
    };
    let resource = Path::new(RESOURCE);
    let (path, _) = module::find(resource, target.id, &module::modules_next_to(resource))?;
    if let Some(source) = modified_after_build(resource, &path) {
        let source = one_line(shown(&source));
        let built = one_line(shown(&path));
        eprintln!("warning: {source} has changed since {built} was built; run `lockstep machine build`");
    }
    Ok(path)
}

/// Returns the limits of the project in the current directory, or the defaults if there is no project.
///
/// # Errors
/// Fails if the resource file is invalid.
pub fn limits() -> Result<CodeLimits, CliError> {
    Ok(target()?.map(|target| target.limits).unwrap_or_default())
}

/// Returns the destinations of the project in the current directory, or none if there is no project.
///
/// # Errors
/// Fails if the resource file is invalid.
pub fn destinations() -> Result<Vec<Destination>, CliError> {
    let resource = Path::new(RESOURCE);
    if !resource.exists() {
        return Ok(Vec::new());
    }
    Ok(read_service(resource, None)?.service.spec.destinations().to_vec())
}

/// Returns the limits and the destinations that applying the project in the current directory would set.
///
/// # Errors
/// Fails if the resource file is invalid.
pub fn settings() -> Result<Option<(CodeLimits, Vec<lockstep_types::outbox::Destination>)>, CliError> {
    let declaration = crate::commands::outbox::declaration(&destinations()?, Vec::new());
    Ok(target()?.map(|target| (target.limits, declaration.destinations)))
}

fn target() -> Result<Option<Target>, CliError> {
    let resource = Path::new(RESOURCE);
    if !resource.exists() {
        return Ok(None);
    }
    Target::of(&read_service(resource, None)?.service).map_err(CliError::Usage)
}
