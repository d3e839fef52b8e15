//! Small charts as SVG images, which both GitHub and the book display.

const PANEL_WIDTH: usize = 380;
const COLUMNS: usize = 2;
const BAR_PANEL_HEIGHT: usize = 170;
const LINE_PANEL_HEIGHT: usize = 160;

/// A chart with one labeled bar per value.
pub(super) struct BarChart {
    pub(super) title: &'static str,
    pub(super) bars: Vec<Bar>,
}

pub(super) struct Bar {
    pub(super) label: String,
    pub(super) value: f64,
}

/// A chart of values that were sampled at equal intervals.
pub(super) struct LineChart {
    pub(super) title: String,
    pub(super) minutes: f64,
    pub(super) values: Vec<f64>,
}

/// Renders the charts side by side.
pub(super) fn bar_charts(charts: &[BarChart]) -> String {
    let panels: Vec<String> = charts.iter().map(bar_panel).collect();
    grid(&panels, BAR_PANEL_HEIGHT)
}

/// Renders the charts side by side. Each y-axis starts at zero.
pub(super) fn line_charts(charts: &[LineChart]) -> String {
    let panels: Vec<String> = charts.iter().map(line_panel).collect();
    grid(&panels, LINE_PANEL_HEIGHT)
}

fn bar_panel(chart: &BarChart) -> String {
    let max = chart.bars.iter().map(|bar| bar.value).fold(0.0, f64::max);
    let mut panel = title(chart.title);
    for (index, Bar { label, value }) in chart.bars.iter().enumerate() {
        let y = 50 + 42 * index;
        panel += &format!(
            "<text x='16' y='{y}'>{label}</text>\
             <rect x='16' y='{}' width='{:.1}' height='16' fill='#2563eb'/>\n",
            y + 6,
            340.0 * value / max,
        );
    }
    panel
}

fn line_panel(chart: &LineChart) -> String {
    let max = chart.values.iter().copied().fold(0.0, f64::max);
    let step = 300.0 / chart.values.len() as f64;
    let points = (1_u32..).zip(&chart.values).map(|(sample, value)| {
        let x = 56.0 + step * f64::from(sample);
        format!("{x:.1},{:.1}", 132.0 - 90.0 * value / max)
    });
    let decimals = if max < 10.0 { 1 } else { 0 };
    format!(
        "{}<path d='M56 42V132H356' fill='none' stroke='#8c959f'/>\n\
         <g text-anchor='end'><text x='50' y='46'>{max:.decimals$}</text>\
         <text x='50' y='136'>0</text><text x='356' y='149'>{:.0} minutes</text></g>\n\
         <polyline points='{}' fill='none' stroke='#2563eb' stroke-width='2'/>\n",
        title(&chart.title),
        chart.minutes,
        points.collect::<Vec<_>>().join(" "),
    )
}

fn title(text: &str) -> String {
    format!("<text x='16' y='26' font-weight='bold'>{text}</text>\n")
}

/// Arranges the panels in rows. The white background keeps them legible in dark themes.
fn grid(panels: &[String], panel_height: usize) -> String {
    let width = COLUMNS * PANEL_WIDTH;
    let height = panels.len().div_ceil(COLUMNS) * panel_height;
    let mut image = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' \
         viewBox='0 0 {width} {height}' font-family='sans-serif' font-size='13' fill='#1f2328'>\n\
         <rect width='100%' height='100%' rx='8' fill='#fff'/>\n"
    );
    for (index, panel) in panels.iter().enumerate() {
        let x = index % COLUMNS * PANEL_WIDTH;
        let y = index / COLUMNS * panel_height;
        image += &format!("<g transform='translate({x} {y})'>\n{panel}</g>\n");
    }
    image + "</svg>\n"
}
