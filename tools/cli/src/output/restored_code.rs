//! Tells the user of `backup restore` and `recover` which code the restored state has brought.

use lockstep_machine::Executor;
use serde_json::{Value, json};

/// Adds the code of the `state` to the text and the JSON of a restore's result.
///
/// The commands do not know the resource, so they cannot tell whether it names other code.
pub fn add(state: &Executor, text: &mut String, value: &mut Value) {
    let Some(code) = state.view().status().deployment.active else { return };
    let id = code.id;
    *text += &format!(
        "\nthe restored code is {id}; other code in the resource migrates the data, unless spec.restore.keepCode is set"
    );
    value["codeSha256"] = json!(id.to_string());
}
