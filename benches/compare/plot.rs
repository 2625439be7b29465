//! Draws results as SVG: the throughput relative to the faster peer, and the gaps of failovers.

use crate::failover::Gaps;
use crate::rounds::{Role, Row};
use std::fmt::Write as _;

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
