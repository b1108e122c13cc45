//! Draws the comparison benchmark as an SVG chart: one bar per setup, with its quartiles.

use std::fmt::Write;

use super::ratios::Quartiles;

const WIDTH: f64 = 760.0;
/// The x position where bars start. Labels are to its left.
const LEFT: f64 = 220.0;
/// The x position of the values, to the right of the longest bar.
const FIGURES: f64 = 620.0;
const BAR: f64 = 16.0;
const STEP: f64 = 22.0;
/// Room above a group for its title.
const TITLE: f64 = 34.0;
const HEAD: &str = "Ratios to host-to-host traffic (dashed).";
const COLOURS: [&str; 5] = ["#8c959f", "#1f77b4", "#d9822b", "#2a9d5c", "#7b5ea7"];

/// The results of one workload.
pub(crate) struct Group {
    pub(crate) title: String,
    /// The compared setups, always in the same order.
    pub(crate) bars: Vec<(String, Quartiles)>,
}

/// Draws all groups on one scale, with a line for the host network baseline.
pub(crate) fn draw(groups: &[Group]) -> String {
    let bars = groups.iter().flat_map(|group| &group.bars);
    let most = bars.map(|(_, ratio)| ratio.high).fold(1.0, f64::max);
    let x = |ratio: f64| LEFT + ratio / most * (FIGURES - 12.0 - LEFT);
    let rows: usize = groups.iter().map(|group| group.bars.len()).sum();
    let height = 60.0 + groups.len() as f64 * TITLE + rows as f64 * STEP;
    let mut svg = Svg::new(height);
    svg.text(12.0, 24.0, "head", HEAD);
    let mut y = 40.0;
    for group in groups {
        svg.text(12.0, y + 22.0, "title", &group.title);
        y += TITLE;
        let begin = y;
        for (number, (name, ratio)) in group.bars.iter().enumerate() {
            let (colour, middle) = (COLOURS[number % COLOURS.len()], y + BAR / 2.0);
            svg.text(24.0, y + 12.5, "name", name);
            svg.bar(y, x(ratio.median) - LEFT, colour);
            svg.line("quartiles", (x(ratio.low), middle), (x(ratio.high), middle));
            svg.text(FIGURES, y + 12.5, "figure", &ratio.text());
            y += STEP;
        }
        svg.line("bare", (x(1.0), begin - 4.0), (x(1.0), y - 2.0));
    }
    svg.end()
}

/// SVG source under construction.
struct Svg(String);

impl Svg {
    fn new(height: f64) -> Self {
        let style = "text{font:13px sans-serif;fill:#1f2328}.head{font-size:14px}\
            .title{font-weight:bold}.figure{font-size:12px}\
            .quartiles{stroke:#1f2328;stroke-width:2}.bare{stroke:#1f2328;stroke-dasharray:3 3}";
        Self(format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
             width=\"{WIDTH}\" height=\"{height}\">\n<style>{style}</style>\n\
             <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n"
        ))
    }

    fn add(&mut self, element: std::fmt::Arguments<'_>) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.0, "{element}");
    }

    fn text(&mut self, x: f64, y: f64, class: &str, text: &str) {
        let text = escaped(text);
        self.add(format_args!("<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>"));
    }

    fn bar(&mut self, y: f64, width: f64, colour: &str) {
        self.add(format_args!(
            "<rect x=\"{LEFT}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{BAR}\" \
             fill=\"{colour}\"/>"
        ));
    }

    fn line(&mut self, class: &str, from: (f64, f64), to: (f64, f64)) {
        let ((x1, y1), (x2, y2)) = (from, to);
        self.add(format_args!(
            "<line class=\"{class}\" x1=\"{x1:.1}\" y1=\"{y1:.1}\" x2=\"{x2:.1}\" y2=\"{y2:.1}\"/>"
        ));
    }

    fn end(mut self) -> String {
        self.0.push_str("</svg>\n");
        self.0
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped_and_each_bar_has_its_length() {
        let ratio = |median: f64| Quartiles { low: median, median, high: median };
        let bars = vec![("a < \"b\" & c".to_owned(), ratio(2.0)), ("d".to_owned(), ratio(1.0))];
        let svg = draw(&[Group { title: "t".to_owned(), bars }]);
        assert!(svg.contains(">a &lt; &quot;b&quot; &amp; c</text>"), "{svg}");
        assert!(svg.contains("width=\"388.0\""), "{svg}");
        assert!(svg.contains("width=\"194.0\""), "{svg}");
        assert!(svg.ends_with("</svg>\n"));
    }
}
