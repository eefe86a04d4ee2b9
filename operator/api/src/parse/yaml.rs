//! Reads YAML documents into trees that remember where each value is, and describes syntax errors.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::{Error, NonFiniteFloatPolicy, Spanned};

/// A value and its place in the file.
pub(super) type Node = Spanned<Yaml>;

/// A YAML value.
pub(super) enum Yaml {
    Scalar(Value),
    List(Vec<Node>),
    Mapping(Vec<(Spanned<String>, Node)>),
}

impl Yaml {
    /// Returns a field of a mapping.
    pub fn get(&self, name: &str) -> Option<&Yaml> {
        let Yaml::Mapping(fields) = self else { return None };
        fields.iter().find(|(key, _)| key.value == name).map(|(_, node)| &node.value)
    }

    /// Returns a field of a mapping, if it is a string.
    pub fn text(&self, name: &str) -> Option<&str> {
        match self.get(name)? {
            Yaml::Scalar(value) => value.as_str(),
            Yaml::List(_) | Yaml::Mapping(_) => None,
        }
    }
}

/// Returns the objects in a file: its documents that are not empty, with each `List` replaced by its items.
pub(super) fn objects(text: &str) -> Result<Vec<Node>, String> {
    // kubectl reads YAML 1.1, in which a leading zero marks an octal number.
    let options = serde_saphyr::options! {
        legacy_octal_numbers: true,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
    };
    let documents: Vec<Node> =
        serde_saphyr::from_multiple_with_options(text, options).map_err(|error| describe_syntax_error(text, &error))?;
    Ok(documents.into_iter().flat_map(items).collect())
}

fn items(document: Node) -> Vec<Node> {
    let is_list = document.value.text("kind").is_some_and(|kind| kind.ends_with("List"));
    match document.value {
        Yaml::Mapping(fields) if is_list => match fields.into_iter().find(|(key, _)| key.value == "items") {
            Some((_, Spanned { value: Yaml::List(items), .. })) => items,
            _ => Vec::new(),
        },
        _ => vec![document],
    }
}

/// Returns a scalar as the file spells it.
pub(super) fn spelling<'a>(text: &'a str, node: &Node) -> Option<&'a str> {
    let span = node.defined.span();
    let start = usize::try_from(span.byte_offset()?).ok()?;
    text.get(start..start + usize::try_from(span.byte_len()?).ok()?)
}

/// Describes a syntax error by its location. The parser's own messages are about its grammar and rarely help.
fn describe_syntax_error(text: &str, error: &Error) -> String {
    let number = error.location().and_then(|at| usize::try_from(at.line()).ok()).filter(|number| *number > 0);
    let prefix = number.map(|number| format!("line {number}: ")).unwrap_or_default();
    if let Error::DuplicateMappingKey { key: Some(key), .. } = error.without_snippet() {
        return format!("{prefix}duplicate field {}; remove one", key.escape_debug());
    }
    let line = number.and_then(|number| text.lines().nth(number - 1)).unwrap_or_default();
    if line.trim_start_matches(' ').starts_with('\t') {
        return format!("{prefix}invalid YAML: indented with a tab; use spaces");
    }
    if line.contains('\u{a0}') {
        return format!("{prefix}invalid YAML: the line has a no-break space (U+00A0); use ordinary spaces");
    }
    let shown: String = line.trim().chars().filter(|character| !character.is_control()).take(100).collect();
    let quoted = if shown.is_empty() { String::new() } else { format!(" at `{shown}`") };
    format!(
        "{prefix}invalid YAML{quoted}: check the indentation, colons, quotes and brackets on this line and the one \
         above"
    )
}

impl<'de> Deserialize<'de> for Yaml {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(YamlVisitor)
    }
}

struct YamlVisitor;

impl<'de> Visitor<'de> for YamlVisitor {
    type Value = Yaml;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Yaml, E> {
        // kubectl sends a whole number, such as 3.0 or 1e9, as an integer.
        let is_whole = value.fract() == 0.0 && value.abs() < i64::MAX as f64;
        Ok(Yaml::Scalar(if is_whole { (value as i64).into() } else { value.into() }))
    }

    fn visit_str<E>(self, value: &str) -> Result<Yaml, E> {
        Ok(Yaml::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Yaml, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect::<Result<_, _>>().map(Yaml::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Yaml, A::Error> {
        std::iter::from_fn(|| fields.next_entry().transpose()).collect::<Result<_, _>>().map(Yaml::Mapping)
    }
}
