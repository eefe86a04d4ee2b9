//! Writes a long list of keys page by page, in every output format.

use std::io::Write;

use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::format::Format;
use crate::CliError;
use crate::output::Output;

/// A key with its value. Only the key-value store has versions.
pub struct Item<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub version: Option<u64>,
}

impl<'a> From<&'a lockstep_client::Entry> for Item<'a> {
    fn from(entry: &'a lockstep_client::Entry) -> Self {
        Item { key: &entry.key, value: &entry.found.value, version: Some(entry.found.version) }
    }
}

/// Returns the options that start a scan at `key`.
fn continuation(key: &[u8], format: Format) -> String {
    match format.word(key) {
        Some(word) if key.starts_with(b"-") => format!("--from={word}"),
        Some(word) => format!("--from {word}"),
        None if format.hex => format!("--from {}", hex::encode(key)),
        None => format!("--hex --from {}, and give --prefix and --to in hexadecimal too", hex::encode(key)),
    }
}

/// Writes the pages of a scan as lines, or as one JSON or YAML document.
///
/// The document is written in pieces, so that only one page is in memory:
///
/// ```text
/// append(a, b)    {"entries":[{a},{b}
/// append(c)       ,{c}
/// finish(d)       ],"next":"d"}
/// ```
pub struct Listing<W> {
    out: W,
    format: Format,
    keys_only: bool,
    /// Set until the first entry is written.
    is_empty: bool,
}

impl<W: Write> Listing<W> {
    pub fn new(out: W, format: Format, keys_only: bool) -> Self {
        Listing { out, format, keys_only, is_empty: true }
    }

    pub fn append<'a>(&mut self, entries: impl Iterator<Item = Item<'a>>) -> Result<(), CliError> {
        let entries: &[Item<'_>] = &entries.collect::<Vec<_>>();
        if entries.is_empty() {
            return Ok(());
        }
        let is_first = self.is_empty;
        self.is_empty = false;
        if self.format.output == Output::Table {
            return Ok(self.out.write_all(&self.lines(entries))?);
        }

        // Serialize the page as a document of its own, and cut off what belongs to the enclosing one.
        let values: Vec<Value> = entries.iter().map(|entry| self.value(entry)).collect();
        let document = self.document(Map::from_iter([("entries".to_owned(), values.into())]))?;
        let is_json = self.format.output == Output::Json;
        let (opening, separator, closing) =
            if is_json { ("{\"entries\":[", ",", "]}\n") } else { ("entries:\n", "", "") };
        let items = &document[opening.len()..document.len() - closing.len()];
        Ok(write!(self.out, "{}{items}", if is_first { opening } else { separator })?)
    }

    /// Ends the list. `next` is the first key that it leaves out.
    pub fn finish(self, next: Option<&Bytes>) -> Result<(), CliError> {
        let format = self.format;
        let fields = Map::from_iter(next.map(|next| format.field("next", next)));
        let options = next.map(|next| continuation(next, format));
        self.finish_with(fields, options)
    }

    /// Ends the list with further fields of the document. `options` continue the list, if it is incomplete.
    pub fn finish_with(mut self, mut rest: Map<String, Value>, options: Option<String>) -> Result<(), CliError> {
        let end = match self.format.output {
            Output::Table => String::new(),
            _ if self.is_empty => {
                rest.insert("entries".to_owned(), json!([]));
                self.document(rest)?
            }
            Output::Json if rest.is_empty() => "]}\n".to_owned(),
            // The fields continue the open object: `{"next":…}` becomes `],"next":…}`.
            Output::Json => self.document(rest)?.replacen('{', "],", 1),
            Output::Yaml if rest.is_empty() => String::new(),
            Output::Yaml => self.document(rest)?,
        };
        self.out.write_all(end.as_bytes())?;
        self.out.flush()?;
        if let (Output::Table, Some(options)) = (self.format.output, options) {
            eprintln!("lockstep: more keys follow; continue with {options}");
        }
        Ok(())
    }

    fn document(&self, fields: Map<String, Value>) -> Result<String, CliError> {
        Ok(self.format.output.structured(&fields)?.unwrap_or_default())
    }

    /// Formats one line per entry: the key, a tab and the value.
    fn lines(&self, entries: &[Item<'_>]) -> Vec<u8> {
        let mut lines = Vec::new();
        for entry in entries {
            lines.extend_from_slice(&self.format.cell(entry.key));
            if !self.keys_only {
                lines.push(b'\t');
                lines.extend_from_slice(&self.format.cell(entry.value));
            }
            lines.push(b'\n');
        }
        lines
    }

    fn value(&self, entry: &Item<'_>) -> Value {
        let mut fields = vec![self.format.field("key", entry.key)];
        if let Some(version) = entry.version {
            fields.push(("version".into(), json!(version)));
        }
        if !self.keys_only {
            fields.push(self.format.field("value", entry.value));
        }
        Map::from_iter(fields).into()
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::{Entry, Versioned};

    use super::*;

    fn entry(key: &str, value: &[u8]) -> Entry {
        Entry { key: key.to_owned().into(), found: Versioned { value: value.to_vec().into(), version: 3 } }
    }

    fn written(output: Output, keys_only: bool, pages: &[&[Entry]], next: Option<&'static str>) -> Vec<u8> {
        let mut out = Vec::new();
        let mut listing =
            Listing { out: &mut out, format: Format { output, ..Format::default() }, keys_only, is_empty: true };
        pages.iter().for_each(|page| listing.append(page.iter().map(Item::from)).expect("written"));
        listing.finish(next.map(Bytes::from).as_ref()).expect("written");
        out
    }

    #[test]
    fn text_output_has_one_line_per_key() {
        let page = [entry("a", b"1"), entry("b", &[255])];
        assert_eq!(written(Output::Table, false, &[&page], None), b"a\t1\nb\t\xff\n");
        assert_eq!(written(Output::Table, true, &[&page], None), b"a\nb\n");
    }

    #[test]
    fn pages_form_one_document_that_holds_any_text() {
        let long = "word  ".repeat(40);
        let texts = [
            "",
            " ",
            "a\n\n",
            "\n",
            " a\nb",
            "a\r\n",
            "no",
            "~",
            "1e3",
            "0x1f",
            "- a: #b",
            "\0\u{1b}\u{85}\u{2028}\u{feff}",
            &long,
        ];
        let entries = texts.map(|text| entry(text, text.as_bytes()));
        for (count, next) in [(0, None), (0, Some("z")), (1, None), (texts.len(), None), (texts.len(), Some("{\n"))] {
            let values: Vec<Value> =
                texts[..count].iter().map(|text| json!({"key": text, "value": text, "version": 3})).collect();
            let mut expected = json!({"entries": values});
            next.inspect(|next| expected["next"] = json!(next));
            let pages: Vec<&[Entry]> = entries[..count].chunks(2).flat_map(|page| [page, &[]]).collect();
            assert_eq!(written(Output::Json, false, &pages, next), format!("{expected}\n").as_bytes());
            let yaml = String::from_utf8(written(Output::Yaml, false, &pages, next)).expect("text");
            assert_eq!(serde_saphyr::from_str::<Value>(&yaml).expect(&yaml), expected, "{yaml}");
        }
    }

    #[test]
    fn continuation_can_be_pasted_into_a_shell() {
        let advice = |key: &[u8]| continuation(key, Format::default());
        assert_eq!([advice(b"use/3"), advice(b"$a b"), advice(b"-a")], ["--from use/3", "--from '$a b'", "--from=-a"]);
        assert!(advice(b"a\0").starts_with("--hex --from 6100, "));
    }
}
