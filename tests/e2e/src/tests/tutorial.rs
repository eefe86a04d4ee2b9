//! Runs the Kubernetes part of docs/guides/tutorial.md.

use crate::reader::Reader;
use crate::scope::Scope;
use crate::{Result, ensure};

const DOCUMENT: &str = "docs/guides/tutorial.md";
const HEADING: &str = "## On Kubernetes";

pub async fn run(scope: &Scope) -> Result {
    let mut reader = Reader::new(scope).await?;
    // The project from the tutorial's first part.
    reader.run("lockstep machine new bank --language go").await?;
    reader.names.push(("default".to_owned(), scope.namespace.clone()));
    let blocks = reader.follow(DOCUMENT, HEADING).await?;
    ensure!(blocks > 8, "{DOCUMENT} has only {blocks} blocks below {HEADING}");
    Ok(())
}
