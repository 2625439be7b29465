//! Draws results as SVG: throughputs, the gaps of failovers, and latency over time.

use crate::failover::Gaps;
use crate::rounds::{Role, Row};
use std::fmt::Write as _;
use std::time::Duration;

/// Draws two bars for each workload: the throughput, and the requests per CPU time of the leader.
pub fn ratios(rows: &[Row]) -> String {
    let ratios = |row: &Row| {
        let (ours, peer) = (row.best(Role::Ours)?, row.best(Role::Peer)?);
        Some((row.workload, ours.ratio_to(peer)[1], peer.leader_cpu_us() / ours.leader_cpu_us()))
    };
    let bars: Vec<_> = rows.iter().filter_map(ratios).collect();
    let longest = bars.iter().flat_map(|(_, ratio, cpu)| [*ratio, *cpu]).fold(1.0, f64::max);
    let (place, height) = (|ratio: f64| 270.0 + 560.0 * ratio / longest, 44 + 26 * bars.len());
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 860 {height}\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"860\" height=\"{height}\" fill=\"white\"/>\n\
         <text x=\"16\" y=\"22\" font-weight=\"bold\">Relative to the faster peer: throughput, and requests per CPU time of the leader (grey)</text>\n"
    );
    for (number, (workload, ratio, cpu)) in bars.iter().enumerate() {
        let (y, colour) = (52 + 26 * number, if *ratio < 1.0 { "#c0392b" } else { "#1f6fb2" });
        let _ = writeln!(
            out,
            "<text x=\"16\" y=\"{y}\">{}</text><text x=\"224\" y=\"{y}\">{ratio:.2}</text>",
            workload.name
        );
        let _ =
            writeln!(out, "<path d=\"M270 {}H{:.1}\" stroke=\"{colour}\" stroke-width=\"13\"/>", y - 7, place(*ratio));
        let _ = writeln!(out, "<path d=\"M270 {}H{:.1}\" stroke=\"#aaa\" stroke-width=\"5\"/>", y + 3, place(*cpu));
    }
    let _ = writeln!(out, "<path d=\"M{:.1} 34V{height}\" stroke=\"#888\" stroke-dasharray=\"4\"/>", place(1.0));
    out + "</svg>\n"
}

/// Draws a bar for the median gap of each deployment.
pub fn gaps(rows: &[(&str, Gaps)]) -> String {
    let median = |gaps: &Gaps| gaps.percentile(50).as_secs_f64();
    let (longest, height) = (rows.iter().map(|(_, gaps)| median(gaps)).fold(0.0, f64::max), 44 + 30 * rows.len());
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 860 {height}\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"860\" height=\"{height}\" fill=\"white\"/>\n\
         <text x=\"16\" y=\"22\" font-weight=\"bold\">Time without writes after kill -9 of the master (median)</text>\n"
    );
    for (number, (name, gaps)) in rows.iter().enumerate() {
        let (y, width) = (52 + 30 * number, 340.0 * median(gaps) / longest);
        let colour = if name.starts_with("Redis") { "#c0392b" } else { "#1f6fb2" };
        let label = format!("{:.1} s; {} writes lost in {} kills", median(gaps), gaps.lost, gaps.longest.len());
        let _ = writeln!(out, "<text x=\"16\" y=\"{y}\">{name}</text>");
        let _ = writeln!(out, "<path d=\"M260 {}h{width:.1}\" stroke=\"{colour}\" stroke-width=\"20\"/>", y - 4);
        let _ = writeln!(out, "<text x=\"{:.1}\" y=\"{y}\">{label}</text>", 268.0 + width);
    }
    out + "</svg>\n"
}

/// Draws a bar for each workload and number of members.
pub fn scaling(members: &[u8], rows: &[(String, Vec<f64>)]) -> String {
    let (longest, row_height) =
        (rows.iter().flat_map(|(_, rates)| rates).copied().fold(1.0, f64::max), 12 + 18 * members.len());
    let height = 36 + row_height * rows.len();
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 860 {height}\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"860\" height=\"{height}\" fill=\"white\"/>\n\
         <text x=\"16\" y=\"22\" font-weight=\"bold\">Thousands of requests a second, with 12 % of a core for each member</text>\n"
    );
    for (row, (name, rates)) in rows.iter().enumerate() {
        let _ = writeln!(out, "<text x=\"16\" y=\"{}\">{name}</text>", 52 + row_height * row);
        for (bar, (members, rate)) in members.iter().zip(rates).enumerate() {
            let (y, width) = (52 + row_height * row + 18 * bar, 570.0 * rate / longest);
            let _ = writeln!(out, "<text x=\"220\" y=\"{y}\" text-anchor=\"end\">{members} members</text>");
            let _ = writeln!(out, "<path d=\"M230 {}h{width:.1}\" stroke=\"#1f6fb2\" stroke-width=\"14\"/>", y - 4);
            let _ = writeln!(out, "<text x=\"{:.1}\" y=\"{y}\">{:.1}</text>", 238.0 + width, rate / 1e3);
        }
    }
    out + "</svg>\n"
}

/// The slowest request of one side in each interval of a run.
pub struct Curve {
    pub name: String,
    pub colour: &'static str,
    pub interval: Duration,
    pub latencies: Vec<Duration>,
}

/// One small chart of [`latencies`].
pub struct Panel {
    pub title: String,
    pub curves: Vec<Curve>,
}

/// The size of a panel's drawing area, and of the cell that also has its labels.
const PANEL_WIDTH: f64 = 370.0;
const PANEL_HEIGHT: f64 = 90.0;
const CELL_WIDTH: usize = 430;
const CELL_HEIGHT: usize = 135;

/// Draws latency over time, with two panels in a row.
pub fn latencies(panels: &[Panel]) -> String {
    let height = 56 + CELL_HEIGHT * panels.len().div_ceil(2);
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 860 {height}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"860\" height=\"{height}\" fill=\"white\"/>\n\
         <text x=\"16\" y=\"22\" font-weight=\"bold\" font-size=\"13\">The slowest request over time, in ms</text>\n"
    );

    let legend = panels.first().map_or(&[][..], |panel| &panel.curves);
    for (number, Curve { name, colour, .. }) in legend.iter().enumerate() {
        let _ = writeln!(out, "<text x=\"{}\" y=\"42\" fill=\"{colour}\">{name}</text>", 16 + 170 * number);
    }

    for (number, panel) in panels.iter().enumerate() {
        let left = 48 + CELL_WIDTH * (number % 2);
        let top = 76 + CELL_HEIGHT * (number / 2);
        let _ = writeln!(out, "<g transform=\"translate({left} {top})\">\n{}</g>", draw_panel(panel));
    }
    out + "</svg>\n"
}

/// Draws a panel at the origin. Its scale is logarithmic, from 0.1 ms to a second.
fn draw_panel(panel: &Panel) -> String {
    let y_of = |ms: f64| PANEL_HEIGHT * (3.0 - ms.log10().clamp(-1.0, 3.0)) / 4.0;
    let length_of = |curve: &Curve| curve.interval.as_secs_f64() * curve.latencies.len() as f64;
    let seconds = panel.curves.iter().map(length_of).fold(1.0, f64::max);

    let mut out = format!(
        "<text y=\"-6\">{}</text><text x=\"{PANEL_WIDTH}\" y=\"{}\" text-anchor=\"end\">{seconds:.0} s</text>\n",
        panel.title,
        PANEL_HEIGHT + 12.0
    );
    for ms in [0.1, 1.0, 10.0, 100.0, 1000.0] {
        let y = y_of(ms);
        let _ = writeln!(out, "<path d=\"M0 {y:.0}h{PANEL_WIDTH}\" stroke=\"#eee\"/>");
        let _ = writeln!(out, "<text x=\"-4\" y=\"{:.0}\" text-anchor=\"end\" fill=\"#888\">{ms}</text>", y + 4.0);
    }

    for curve in &panel.curves {
        let point = |(number, latency): (usize, &Duration)| {
            let x = PANEL_WIDTH * curve.interval.as_secs_f64() * number as f64 / seconds;
            format!("{x:.0},{:.0}", y_of(latency.as_secs_f64() * 1e3))
        };
        let points = Vec::from_iter(curve.latencies.iter().enumerate().map(point)).join(" ");
        let _ = writeln!(out, "<polyline points=\"{points}\" fill=\"none\" stroke=\"{}\"/>", curve.colour);
    }
    out
}
