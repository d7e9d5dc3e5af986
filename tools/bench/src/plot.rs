//! A result as a picture: one stream of each contender, over the two kinds of underlay that all are measured over.

use std::fmt::Write as _;

use super::report::Report;
use super::stream::Load;
use super::underlay::Underlay;

const LEFT: f64 = 130.0;
const WIDTH: f64 = 560.0;
const BAR: f64 = 11.0;
const GAP: f64 = 10.0;
/// Height of the heading above the bars.
const HEAD: f64 = 62.0;
/// The underlays of the dark and the light bars.
const UNDERLAYS: [Underlay; 2] = [Underlay::Offloads, Underlay::GroOnly];

/// Draws the bars as SVG. The scale ends just above the fastest program; kernel-only results overflow it and show their
/// number.
pub(super) fn bars(report: &Report) -> String {
    let names: Vec<&str> =
        report.measured.iter().filter(|one| one.underlay == Underlay::Offloads).map(|one| one.name).collect();
    let rate = |name: &str, underlay| {
        let mut all = report.measured.iter().filter(|one| one.name == name && one.underlay == underlay);
        all.next().map(|one| one.rate(Load::One))
    };
    let programs = report.measured.iter().filter(|one| one.peak_mib.is_some());
    let scale = programs.map(|one| one.rate(Load::One)).fold(1.0, f64::max) * 1.15;
    let row = 2.0 * BAR + GAP;
    let (width, height) = (LEFT + WIDTH + 80.0, HEAD + 4.0 + row * names.len() as f64);
    let processors = report.machine.processors;
    let mut text = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" font-family=\"sans-serif\" \
         font-size=\"11\">\n<rect width=\"100%\" height=\"100%\" fill=\"#ffffff\"/>\n\
         <text x=\"10\" y=\"18\" font-size=\"13\">One TCP stream, container to container, Mbit/s</text>\n\
         <text x=\"10\" y=\"34\" fill=\"#555555\">dark: veth as it is; light: GRO, no segmentation offloads</text>\n\
         <text x=\"10\" y=\"50\" fill=\"#555555\">on veth, {processors} cores, no network card tested</text>\n"
    );
    for (place, name) in names.iter().enumerate() {
        let top = HEAD + row * place as f64;
        let is_ours = ["wireguard", "aes", "gre", "ipip"].contains(name);
        let shown = if is_ours { format!("overlayd, {name}") } else { (*name).to_owned() };
        let _ =
            writeln!(text, "<text x=\"{}\" y=\"{}\" text-anchor=\"end\">{shown}</text>", LEFT - 6.0, top + BAR + 4.0);
        let colors = if is_ours { ["#1b6e4b", "#8fc7ad"] } else { ["#56606b", "#b9c0c7"] };
        for ((underlay, color), line) in UNDERLAYS.into_iter().zip(colors).zip([0.0, BAR]) {
            let Some(rate) = rate(name, underlay).filter(|rate| rate.is_finite()) else { continue };
            let length = (rate / scale).min(1.0) * WIDTH;
            let (y, end) = (top + line, LEFT + length);
            let _ = writeln!(
                text,
                "<rect x=\"{LEFT}\" y=\"{y}\" width=\"{length:.1}\" height=\"{BAR}\" fill=\"{color}\"/>"
            );
            let _ = writeln!(text, "<text x=\"{:.1}\" y=\"{}\" font-size=\"9\">{rate:.0}</text>", end + 4.0, y + 9.0);
        }
    }
    text + "</svg>\n"
}
