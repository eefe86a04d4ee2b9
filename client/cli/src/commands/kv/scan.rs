//! `lockstep kv scan`: lists a range of keys in order. It holds one page in memory at a time, in every output format.

use std::io::{self, Write};

use bytes::Bytes;
use clap::Args;
use lockstep_client::{Entry, Kv, SCAN_ENTRIES_MAX, Scan};
use rustix::fs::{FileType, fstat};
use serde_json::{Map, Value, json};

use super::Request;
use super::format::Format;
use super::range::RangeArgs;
use crate::CliError;
use crate::output::Output;
use crate::output::progress::{self, ProgressBar};
use crate::values::positive;

/// Arguments of `kv scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Maximum number of keys. By default, all keys in the range are listed.
    #[arg(long, value_name = "COUNT", value_parser = positive)]
    limit: Option<u64>,
    /// Print keys without their values.
    #[arg(long)]
    keys_only: bool,
}

impl ScanArgs {
    pub(super) fn request(self, format: Format) -> Result<Request, CliError> {
        Ok(Request::Scan(Scan { keys_only: self.keys_only, ..self.range.scan(format)? }, self.limit))
    }
}

/// Prints the keys in the range. Each page is a separate linearizable read, so a multi-page scan is not atomic.
///
/// # Errors
/// Fails if a request fails or the output cannot be written. The output is then incomplete.
pub async fn run(kv: &Kv, mut range: Scan, limit: Option<u64>, format: Format) -> Result<(), CliError> {
    // A bar would garble output that reaches the terminal, which it may also do through a pipe.
    let is_file = fstat(io::stdout()).is_ok_and(|file| FileType::from_raw_mode(file.st_mode) == FileType::RegularFile);
    let listed = if is_file { progress::counter("listing keys") } else { ProgressBar::hidden() };
    let mut listing = Listing { out: io::stdout(), format, keys_only: range.keys_only, is_empty: true };
    let mut remaining = limit.unwrap_or(u64::MAX);
    let next = loop {
        range.limit = u32::try_from(remaining).map_or(SCAN_ENTRIES_MAX, |remaining| remaining.min(SCAN_ENTRIES_MAX));
        let page = kv.scan(range.clone()).await?;
        remaining = remaining.saturating_sub(page.entries.len() as u64);
        listing.append(&page.entries)?;
        listed.inc(page.entries.len() as u64);
        match page.next {
            Some(start) if remaining > 0 => range.start = start,
            next => break next,
        }
    };
    drop(listed);
    listing.finish(next.as_ref())?;
    if let (Output::Table, Some(next)) = (format.output, next) {
        eprintln!("lockstep: more keys follow; continue with {}", continuation(&next, format));
    }
    Ok(())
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
struct Listing<W> {
    out: W,
    format: Format,
    keys_only: bool,
    /// Set until the first entry is written.
    is_empty: bool,
}

impl<W: Write> Listing<W> {
    fn append(&mut self, entries: &[Entry]) -> Result<(), CliError> {
        if entries.is_empty() {
            return Ok(());
        }
        let is_first = std::mem::take(&mut self.is_empty);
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

    fn finish(mut self, next: Option<&Bytes>) -> Result<(), CliError> {
        let mut rest = Map::from_iter(next.map(|next| self.format.field("next", next)));
        let end = match self.format.output {
            Output::Table => String::new(),
            _ if self.is_empty => {
                rest.insert("entries".to_owned(), json!([]));
                self.document(rest)?
            }
            Output::Json if rest.is_empty() => "]}\n".to_owned(),
            Output::Json => self.document(rest)?.replacen('{', "],", 1),
            Output::Yaml if rest.is_empty() => String::new(),
            Output::Yaml => self.document(rest)?,
        };
        self.out.write_all(end.as_bytes())?;
        Ok(self.out.flush()?)
    }

    fn document(&self, fields: Map<String, Value>) -> Result<String, CliError> {
        Ok(self.format.output.structured(&fields)?.unwrap_or_default())
    }

    /// Formats one line per entry: the key, a tab and the value.
    fn lines(&self, entries: &[Entry]) -> Vec<u8> {
        let mut lines = Vec::new();
        for entry in entries {
            lines.extend_from_slice(&self.format.cell(&entry.key));
            if !self.keys_only {
                lines.push(b'\t');
                lines.extend_from_slice(&self.format.cell(&entry.found.value));
            }
            lines.push(b'\n');
        }
        lines
    }

    fn value(&self, entry: &Entry) -> Value {
        let fields = [self.format.field("key", &entry.key), ("version".into(), json!(entry.found.version))];
        let value = (!self.keys_only).then(|| self.format.field("value", &entry.found.value));
        Map::from_iter(fields.into_iter().chain(value)).into()
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::Versioned;

    use super::*;

    fn entry(key: &str, value: &[u8]) -> Entry {
        Entry { key: key.to_owned().into(), found: Versioned { value: value.to_vec().into(), version: 3 } }
    }

    fn written(output: Output, keys_only: bool, pages: &[&[Entry]], next: Option<&'static str>) -> Vec<u8> {
        let mut out = Vec::new();
        let mut listing =
            Listing { out: &mut out, format: Format { output, ..Format::default() }, keys_only, is_empty: true };
        pages.iter().for_each(|page| listing.append(page).expect("written"));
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
