//! Renders the soak test's time series as stacked SVG charts.

use std::path::Path;

use anyhow::{Result, anyhow};
use plotters::prelude::*;

use super::{SERIES, Sample};

pub(super) fn draw(path: &Path, samples: &[Sample]) -> Result<()> {
    let height = 130 * u32::try_from(SERIES.len())?;
    let root = SVGBackend::new(path, (860, height)).into_drawing_area();
    let end = samples.last().map_or(1.0, |sample| sample.minute);
    let drawn = (|| {
        root.fill(&WHITE)?;
        for (area, (name, unit, value)) in root.split_evenly((SERIES.len(), 1)).into_iter().zip(SERIES) {
            let top = samples.iter().map(value).fold(0.0, f64::max) * 1.15 + 0.1;
            let caption = if unit.is_empty() { name.to_owned() } else { format!("{name} ({unit})") };
            let mut chart = ChartBuilder::on(&area)
                .caption(caption, ("sans-serif", 14))
                .margin(6)
                .x_label_area_size(18)
                .y_label_area_size(56)
                .build_cartesian_2d(0.0..end, 0.0..top)?;
            chart.configure_mesh().disable_x_mesh().y_labels(3).x_labels(10).light_line_style(WHITE).draw()?;
            chart.draw_series(LineSeries::new(samples.iter().map(|sample| (sample.minute, value(sample))), &BLUE))?;
        }
        root.present()
    })();
    drawn.map_err(|error: DrawingAreaErrorKind<std::io::Error>| anyhow!("{error}"))
}
