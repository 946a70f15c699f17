//! Small SVG charts: sparklines, the hit ratio curve, and the memory map.

use super::html::Escaped;
use crate::report::units;

/// Draws a sparkline in a 60 by 20 box, with the newest point on the right.
pub(super) fn sparkline(points: &[f64]) -> String {
    let known = points.iter().copied().filter(|point| point.is_finite());
    let top = known.fold(0.0, f64::max);
    let first = 60_usize.saturating_sub(points.len().saturating_sub(1));
    let height = |point: f64| if top > 0.0 { point / top } else { point };
    let points = points.iter().enumerate();
    let path = path(points.map(|(index, &point)| (first + index, height(point))));
    format!(
        r#"<svg class="spark" viewBox="0 0 60 20" preserveAspectRatio="none" aria-hidden="true"><path d="{path}"/></svg>"#
    )
}

/// The estimated hit ratio at one memory limit.
pub(super) struct CurvePoint {
    pub(super) memory_bytes: f64,
    pub(super) hit_percent: f64,
    pub(super) is_current: bool,
}

/// Draws the hit ratio against the memory limit, with both axes. `points` starts with the smallest limit.
pub(super) fn curve(points: &[CurvePoint]) -> String {
    // The edges of the plot, in a box of 440 by 200.
    const LEFT: f64 = 70.0;
    const RIGHT: f64 = 400.0;
    const TOP: f64 = 12.0;
    const BOTTOM: f64 = 150.0;
    // The y axis spans a multiple of this many percent, so that small differences are not exaggerated.
    const STEP: f64 = 10.0;
    let percents = || points.iter().map(|point| point.hit_percent);
    let low = (percents().fold(100.0 - STEP, f64::min) / STEP).floor() * STEP;
    let high = (percents().fold(low + STEP, f64::max) / STEP).ceil() * STEP;
    let y_of = |percent: f64| BOTTOM - (BOTTOM - TOP) * (percent - low) / (high - low);
    let mut marks = String::new();
    for percent in [low, f64::midpoint(low, high), high] {
        let y = y_of(percent);
        marks += &format!(
            r#"<line x1="{LEFT}" x2="{RIGHT}" y1="{y:.1}" y2="{y:.1}"/><text class="y" x="{}" y="{y:.1}">{percent} %</text>"#,
            LEFT - 8.0,
        );
    }
    let gap = (RIGHT - LEFT) / points.len().saturating_sub(1).max(1) as f64;
    let mut line = Vec::new();
    for (index, point) in points.iter().enumerate() {
        let x = LEFT + gap * index as f64;
        let y = y_of(point.hit_percent);
        let (class, radius) = if point.is_current {
            ("current", 5)
        } else {
            ("", 3)
        };
        line.push(format!("{x:.1} {y:.1}"));
        marks += &format!(
            r#"<circle cx="{x:.1}" cy="{y:.1}" r="{radius}"/><text class="{class}" x="{x:.1}" y="{}">{}</text>"#,
            BOTTOM + 20.0,
            units::size(point.memory_bytes),
        );
    }
    format!(
        r#"<svg id="curve" viewBox="0 0 440 200" role="img" aria-label="Hit ratio by memory">{marks}<path d="M{}"/><text x="235" y="193">Memory limit</text><text transform="translate(12 81) rotate(-90)">Hit ratio</text></svg>"#,
        line.join("L"),
    )
}

/// Builds an SVG path from points with a height from 0 to 1. A non-finite height leaves a gap in the line.
fn path(points: impl Iterator<Item = (usize, f64)>) -> String {
    let mut word = 'M';
    let mut path = String::new();
    for (x, height) in points {
        if height.is_finite() {
            path += &format!("{word}{x} {:.1}", 19.0 - 18.0 * height);
        }
        word = if height.is_finite() { 'L' } else { 'M' };
    }
    path
}

/// One segment of the memory map.
pub(super) struct Segment {
    /// Name of a colour in the style sheet.
    pub(super) colour: String,
    /// Text on the segment, if it is wide enough.
    pub(super) label: String,
    pub(super) title: String,
    pub(super) bytes: u64,
}

/// Width of one letter of a label on a small screen, in percent of the width of the memory map.
const LETTER_PERCENT: f64 = 1.8;

/// Draws the memory use as a single stacked bar.
pub(super) fn memory_map(segments: &[Segment]) -> String {
    let whole: u64 = segments.iter().map(|segment| segment.bytes).sum();
    let percent = |bytes: u64| 100.0 * bytes as f64 / whole.max(1) as f64;
    let mut before = 0;
    let drawn = segments.iter().map(|segment| {
        let begin = percent(before);
let width = percent(segment.bytes);
        before += segment.bytes;
        let is_wide = width >= LETTER_PERCENT * segment.label.len() as f64;
        format!(
            r#"<svg fill="var(--{})" x="{begin:.3}%" width="{width:.3}%"><title>{}</title><rect width="100%" height="100%"/><text x="50%" y="50%">{}</text></svg>"#,
            segment.colour,
            Escaped(&segment.title),
            if is_wide { &segment.label } else { "" },
        )
    });
    let drawn: String = drawn.collect();
    format!(r#"<svg id="map" role="img" aria-label="Memory by use">{drawn}</svg>"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_of_the_map_are_adjacent_and_fill_it() {
        let segment = |bytes| Segment {
            colour: String::new(),
            label: "12".to_owned(),
            title: "<1>".to_owned(),
            bytes,
        };
        let map = memory_map(&[segment(1), segment(0), segment(3)]);
        for part in [
            "x=\"0.000%\" width=\"25.000%\"",
            "x=\"25.000%\" width=\"0.000%\"",
            "x=\"25.000%\" width=\"75.000%\"",
        ] {
            assert!(map.contains(part), "{map}");
        }
        // All three segments have the label "12", but the second is too narrow to show it.
        assert_eq!(map.matches(">12<").count(), 2);
        assert!(map.contains("<title>&lt;1&gt;</title>"), "{map}");
        assert!(memory_map(&[segment(0)]).contains("width=\"0.000%\""));
    }

    #[test]
    fn the_curve_has_labelled_axes_that_cover_its_points() {
        let curve_of = |percents: [f64; 2]| {
            curve(&percents.map(|hit_percent| CurvePoint {
                memory_bytes: 1024.0,
                hit_percent,
                is_current: false,
            }))
        };
        let svg = curve_of([62.0, 88.0]);
        for label in [
            "60 %",
            "75 %",
            "90 %",
            "1.00 KiB",
            "Memory limit",
            "Hit ratio",
        ] {
            assert!(svg.contains(&format!(">{label}<")), "{label}: {svg}");
        }
        let flat = curve_of([100.0, 100.0]);
        assert!(flat.contains("d=\"M70.0 12.0L400.0 12.0\""), "{flat}");
    }

    #[test]
    fn a_sparkline_ends_at_the_right_and_stays_in_its_box() {
        let spark = |points: &[f64]| {
            let svg = sparkline(points);
            svg.split('"')
                .rev()
                .nth(1)
                .map(str::to_owned)
                .expect("a path")
        };
        assert_eq!(spark(&[]), "");
        assert_eq!(spark(&[0.0, 0.0]), "M59 19.0L60 19.0");
        assert_eq!(spark(&[0.0, f64::NAN, 0.0]), "M58 19.0M60 19.0");
        assert_eq!(spark(&[5.0, 10.0]), "M59 10.0L60 1.0");
        assert!(spark(&[1.0; 60]).starts_with("M1 1.0"));
        let gap = [1.0, f64::NAN, 1.0, 0.5];
        assert_eq!(spark(&gap), "M57 1.0M59 1.0L60 10.0");
    }
}
