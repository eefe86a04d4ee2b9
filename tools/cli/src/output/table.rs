//! Renders text tables with aligned columns and optional colours.

use std::fmt::Write;

use anstyle::{AnsiColor, Style};

/// The meaning of a cell, which determines its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    /// Neutral.
    Plain,
    /// Healthy.
    Good,
    /// Worth attention.
    Notable,
    /// Unhealthy.
    Bad,
    /// A column header.
    Head,
}

impl Tone {
    fn style(self) -> Style {
        match self {
            Tone::Plain => Style::new(),
            Tone::Good => AnsiColor::Green.on_default(),
            Tone::Notable => AnsiColor::Yellow.on_default(),
            Tone::Bad => AnsiColor::Red.on_default(),
            Tone::Head => Style::new().bold(),
        }
    }
}

/// A table cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cell {
    /// The text, without newlines.
    pub text: String,
    /// The tone.
    pub tone: Tone,
}

impl Cell {
    /// Creates a cell.
    pub fn new(text: impl Into<String>, tone: Tone) -> Self {
        Cell { text: text.into(), tone }
    }
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Cell::new(text, Tone::Plain)
    }
}

/// The lag in blocks from which a cell is highlighted. A brief lag behind a busy leader stays below it.
const LAG_NOTABLE: u64 = 1000;

/// Returns the tone for a lag in blocks.
pub fn lag_tone(lag: u64) -> Tone {
    if lag < LAG_NOTABLE { Tone::Plain } else { Tone::Notable }
}

/// Renders the header and the rows. Every line ends with a newline.
pub fn render<const COLUMNS: usize>(header: [&str; COLUMNS], rows: &[[Cell; COLUMNS]], colours: bool) -> String {
    let header = header.map(|name| Cell::new(name, Tone::Head));
    let lines: Vec<&[Cell; COLUMNS]> = std::iter::once(&header).chain(rows).collect();
    let width = |column: usize| lines.iter().map(|line| line[column].text.chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..COLUMNS).map(width).collect();
    let mut text = String::new();
    for line in lines {
        // The line ends with its last cell that has text, so that it has no trailing spaces.
        let last = line.iter().rposition(|cell| !cell.text.is_empty()).unwrap_or(0);
        for (column, cell) in line[..=last].iter().enumerate() {
            let style = if colours { cell.tone.style() } else { Style::new() };
            // Writing to a `String` cannot fail.
            let _ = write!(text, "{style}{}{style:#}", cell.text);
            if column < last {
                let padding = widths[column] - cell.text.chars().count() + 2;
                text.extend(std::iter::repeat_n(' ', padding));
            }
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_their_widest_cell() {
        let rows = [["r1".into(), Cell::new("yes", Tone::Good)], ["replica".into(), "".into()]];
        assert_eq!(render(["A", "READY"], &rows, false), "A        READY\nr1       yes\nreplica\n");
    }

    #[test]
    fn colours_exclude_padding() {
        let rows = [[Cell::new("no", Tone::Bad), "x".into()]];
        let text = render(["READY", "B"], &rows, true);
        assert!(text.ends_with("\n\u{1b}[31mno\u{1b}[0m     x\n"), "{text:?}");
    }
}
