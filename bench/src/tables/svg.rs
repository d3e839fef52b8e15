//! The chart of cost against cluster size, as an SVG image that both GitHub and the book display.

use anyhow::Result;

use crate::measurements::{Measurement, ROOST, find};
use crate::scenarios::cluster_size::{SIZES, cost_metric};

/// Position of the bars' origin, and the length of the longest run, in pixels.
const BAR_X: f64 = 165.0;
const BAR_WIDTH: f64 = 305.0;

/// Renders a bar for each size's median, with a dot for each run. The white background keeps it
/// legible in dark themes.
///
/// # Errors
/// Fails if a size has not been measured.
pub(super) fn cluster_size(measurements: &[Measurement]) -> Result<String> {
    let cost = |&(nodes, _): &_| find(measurements, "cluster-size", ROOST, &cost_metric(nodes));
    let costs = SIZES.iter().map(cost).collect::<Result<Vec<_>>>()?;
    let runs = costs.iter().flat_map(|cost| &cost.runs);
    let scale = BAR_WIDTH / runs.copied().fold(0.0, f64::max);
    let mut image = String::from(
        "<svg xmlns='http://www.w3.org/2000/svg' width='560' height='140' viewBox='0 0 560 140' \
         font-family='sans-serif' font-size='13' fill='#1f2328'>\n\
         <rect width='100%' height='100%' rx='8' fill='#fff'/>\n\
         <text x='16' y='26'><tspan font-weight='bold'>CPU time per message</tspan> \
         (median; each dot is one run)</text>\n",
    );
    for (((nodes, shards), cost), y) in SIZES.into_iter().zip(costs).zip((54..).step_by(30)) {
        image += &format!(
            "<g transform='translate(0 {y})'><text x='16' y='4'>{nodes} nodes, {shards} shards\
             </text>\n<rect x='{BAR_X}' y='-10' width='{:.1}' height='20' fill='#93b4f5'/>\n\
             <text x='544' y='4' text-anchor='end'>{:.2} ms</text>\n",
            scale * cost.value,
            cost.value,
        );
        for run in &cost.runs {
            image += &format!("<circle cx='{:.1}' r='3'/>", BAR_X + scale * run);
        }
        image += "</g>\n";
    }
    Ok(image + "</svg>\n")
}
