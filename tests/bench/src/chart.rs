//! Line charts as SVG. The background is transparent, and the colours are readable on white and on black.

use std::fs;
use std::ops::Range;
use std::path::Path;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{DefaultFormatting, KeyPointHint};
use plotters::prelude::*;

use crate::BenchError;
use crate::report::grouped;

const PANEL_SIZE: (u32, u32) = (440, 300);
const PANELS_IN_A_ROW: usize = 2;
const TEXT: RGBColor = RGBColor(0x76, 0x7d, 0x86);
/// The colours of the series, in order. They also differ for colour-blind readers.
const SERIES: [RGBColor; 3] = [RGBColor(0x2f, 0x81, 0xf7), RGBColor(0xdb, 0x6d, 0x28), RGBColor(0x1b, 0x9e, 0x77)];
/// A panel with more points than this in a series has no markers and no tick for each point.
const POINTS_MAX: usize = 8;

/// Panels that share their horizontal axis.
pub(crate) struct Chart {
    /// The file is `performance-NAME.svg`.
    pub(crate) name: &'static str,
    /// The label of the horizontal axis.
    pub(crate) across: &'static str,
    pub(crate) is_logarithmic: bool,
    pub(crate) panels: Vec<Panel>,
}

/// One plot, whose vertical axis starts at zero.
pub(crate) struct Panel {
    pub(crate) title: &'static str,
    /// The name and the points of each line. A line without points is left out, but keeps its colour.
    pub(crate) series: Vec<(String, Vec<(f64, f64)>)>,
}

impl Chart {
    /// Writes the chart into `directory`. Returns the Markdown that shows it in a document of that directory.
    pub(crate) fn write(&self, directory: &Path) -> Result<String, BenchError> {
        let file = format!("performance-{}.svg", self.name);
        let failed = |error: String| BenchError::Failed(format!("failed to draw {file}: {error}"));
        let svg = self.svg().map_err(|error| failed(error.to_string()))?;
        fs::write(directory.join(&file), svg).map_err(|error| failed(error.to_string()))?;
        let titles: Vec<&str> = self.panels.iter().map(|panel| panel.title).collect();
        Ok(format!("![Charts by {}: {}]({file})", self.across, titles.join("; ")))
    }

    fn svg(&self) -> Result<String, Box<dyn std::error::Error>> {
        let (rows, columns) = (self.panels.len().div_ceil(PANELS_IN_A_ROW), self.panels.len().min(PANELS_IN_A_ROW));
        let mut svg = String::new();
        {
            let size = (PANEL_SIZE.0 * columns as u32, PANEL_SIZE.1 * rows as u32);
            let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
            for (panel, area) in self.panels.iter().zip(root.split_evenly((rows, columns))) {
                self.draw(panel, &area)?;
            }
            root.present()?;
        }
        Ok(svg)
    }

    fn draw(&self, panel: &Panel, area: &DrawingArea<SVGBackend<'_>, Shift>) -> Result<(), Box<dyn std::error::Error>> {
        let points = || panel.series.iter().flat_map(|(_, points)| points);
        let axis = Axis::through(points().map(|(x, _)| *x).collect(), self.is_logarithmic);
        // The space above the highest point holds the legend.
        let top = points().map(|(_, y)| *y).fold(1e-3, f64::max) * (1.0 + 0.15 * panel.series.len() as f64);
        let font = |size: i32| ("sans-serif", size).into_font().color(&TEXT);
        let mut plot = ChartBuilder::on(area)
            .caption(panel.title, font(18))
            .margin(12)
            .x_label_area_size(42)
            .y_label_area_size(48)
            .build_cartesian_2d(axis, 0.0..top)?;
        plot.configure_mesh()
            .disable_x_mesh()
            .y_labels(7)
            .max_light_lines(0)
            .bold_line_style(TEXT.mix(0.25))
            .light_line_style(TRANSPARENT)
            .axis_style(TEXT)
            .label_style(font(15))
            .axis_desc_style(font(15))
            .x_desc(self.across)
            .x_label_formatter(&|x| short(*x))
            .y_label_formatter(&|y| short(*y))
            .draw()?;
        for ((name, points), colour) in panel.series.iter().zip(SERIES).filter(|((_, points), _)| !points.is_empty()) {
            let style = colour.filled().stroke_width(2);
            let line = LineSeries::new(points.iter().copied(), style);
            let sample = move |(x, y): (i32, i32)| PathElement::new([(x, y), (x + 18, y)], style);
            plot.draw_series(line.point_size(if points.len() <= POINTS_MAX { 3 } else { 0 }))?
                .label(name)
                .legend(sample);
        }
        if panel.series.len() > 1 {
            plot.configure_series_labels().position(SeriesLabelPosition::UpperRight).label_font(font(14)).draw()?;
        }
        Ok(())
    }
}

/// A horizontal axis. With few distinct positions, it has a tick at each.
struct Axis {
    /// The distinct positions in ascending order.
    positions: Vec<f64>,
    is_logarithmic: bool,
}

impl Axis {
    fn through(mut positions: Vec<f64>, is_logarithmic: bool) -> Self {
        positions.sort_by(f64::total_cmp);
        positions.dedup();
        Axis { positions, is_logarithmic }
    }
}

impl Ranged for Axis {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (left, right): (i32, i32)) -> i32 {
        let Range { start, end } = self.range();
        let [start, end, value] = [start, end, *value].map(|x| if self.is_logarithmic { x.ln() } else { x });
        let share = if end > start { (value - start) / (end - start) } else { 0.5 };
        left + (f64::from(right - left) * (0.05 + 0.9 * share)) as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, _: Hint) -> Vec<f64> {
        if self.positions.len() <= POINTS_MAX {
            return self.positions.clone();
        }
        plotters::coord::types::RangedCoordf64::from(self.range()).key_points(POINTS_MAX)
    }

    fn range(&self) -> Range<f64> {
        self.positions.first().copied().unwrap_or(1.0)..self.positions.last().copied().unwrap_or(1.0)
    }
}

/// Formats a tick's label.
fn short(number: f64) -> String {
    let rounded = |number: f64| (number * 1000.0).round() / 1000.0;
    match number {
        1e6.. => format!("{}M", rounded(number / 1e6)),
        1e3.. if number % 100.0 == 0.0 => format!("{}k", number / 1e3),
        1e3.. => grouped(number),
        _ => rounded(number).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_labels_each_position_and_only_the_measured_series() {
        let series = vec![("first".to_owned(), vec![(1e5, 9.0), (3e6, 7.0)]), ("second".to_owned(), Vec::new())];
        let panels = vec![Panel { title: "Rate", series }];
        let chart = Chart { name: "keys", across: "keys", is_logarithmic: true, panels };
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(chart.write(folder.path()).expect("it is drawn"), "![Charts by keys: Rate](performance-keys.svg)");
        let svg = fs::read_to_string(folder.path().join("performance-keys.svg")).expect("the file exists");
        assert!(["100k", "3M", "first", "Rate"].iter().all(|text| svg.contains(text)), "{svg}");
        assert!(!svg.contains("second") && !svg.contains("#FFFFFF") && !svg.contains("#000000"), "{svg}");
    }
}
