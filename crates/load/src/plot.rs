//! Plots the per-second statistics of a run as a self-contained SVG.
//!
//! The upper panel shows latency on a logarithmic scale, because a spike can be a hundred times the usual value. The
//! lower panel shows throughput on the same time axis. A second without events is a gap in the latency lines and zero
//! in the throughput lines.

use std::ops::Range;

use anyhow::Result;
use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

use crate::progress::grouped;
use crate::series::{Quantiles, Second};

/// Sizes are in pixels.
const WIDTH: u32 = 1000;
const HEIGHT: u32 = 680;
const HEADING_HEIGHT: u32 = 76;
const LATENCY_HEIGHT: u32 = 360;
const LEGEND_WIDTH: u32 = 190;
const AXIS_WIDTH: u32 = 84;
/// Maximum points per line. In a longer run, one point covers several seconds.
const POINTS_MAX: usize = 600;
/// The logarithmic scale shows lower latencies as this one.
const LATENCY_MS_MIN: f64 = 0.01;
/// Colour of confirms, in both panels.
const CONFIRM: RGBColor = RGBColor(0x1f, 0x6f, 0xb4);
/// Colour of deliveries and acks.
const DELIVER: RGBColor = RGBColor(0xd1, 0x61, 0x1a);
const FONT: (&str, u32) = ("sans-serif", 15);

/// A phase of a run.
pub(crate) struct Part<'a> {
    pub(crate) name: &'a str,
    pub(crate) seconds: &'a [Second],
}

/// The plotted values of one or more seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Point {
    /// Its middle, in seconds since the first part began.
    at: f64,
    confirm: Option<Quantiles>,
    end_to_end: Option<Quantiles>,
    /// Per second.
    confirmed: f64,
    acked: f64,
}

/// The points of a phase.
struct Phase<'a> {
    name: &'a str,
    /// In seconds since the first phase began.
    time: Range<f64>,
    points: Vec<Point>,
}

/// One value over time.
struct Line {
    name: String,
    style: ShapeStyle,
    /// Its unbroken parts, as times and values.
    segments: Vec<Vec<(f64, f64)>>,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Plots the phases of a run in sequence. `title` describes the load and `subtitle` its results.
pub(crate) fn svg(title: &str, subtitle: &str, parts: &[Part<'_>]) -> String {
    let mut svg = String::new();
    let picture = SVGBackend::with_string(&mut svg, (WIDTH, HEIGHT)).into_drawing_area();
    draw(&picture, title, subtitle, parts).expect("drawing into memory cannot fail");
    drop(picture);
    svg
}

fn draw(picture: &Area<'_>, title: &str, subtitle: &str, parts: &[Part<'_>]) -> Result<()> {
    let seconds: usize = parts.iter().map(|part| part.seconds.len()).sum();
    let at_once = seconds.div_ceil(POINTS_MAX).max(1);
    let phases = phases(parts, at_once);

    picture.fill(&WHITE)?;
    let left = AXIS_WIDTH.cast_signed();
    picture.draw(&Text::new(title, (left, 14), (FONT.0, 20, FontStyle::Bold)))?;
    picture.draw(&Text::new(subtitle, (left, 38), FONT))?;
    if at_once > 1 {
        let note = format!(
            "a point is {at_once} seconds: the worst of their latencies, the mean of their throughputs"
        );
        picture.draw(&Text::new(note, (left, 56), FONT))?;
    }
    let (_, panels) = picture.split_vertically(HEADING_HEIGHT);
    let (upper, lower) = panels.split_vertically(LATENCY_HEIGHT);

    let lines = latencies(&phases);
    match decades(&lines) {
        Some(scale) => panel(
            &upper,
            "latency, ms (logarithmic)",
            scale.log_scale(),
            &phases,
            &lines,
        )?,
        None => upper.draw(&Text::new("no latency was measured", (left, 160), FONT))?,
    }
    let lines = throughputs(&phases);
    let scale = 0.0..1.1 * values(&lines).fold(1.0, f64::max);
    panel(&lower, "messages per second", scale, &phases, &lines)?;
    Ok(picture.present()?)
}

fn phases<'a>(parts: &[Part<'a>], at_once: usize) -> Vec<Phase<'a>> {
    let mut end = 0.0;
    let phases = parts.iter().map(|part| {
        let begin = end;
        end += part.seconds.iter().map(|second| second.seconds).sum::<f64>();
        Phase {
            name: part.name,
            time: begin..end,
            points: points(part.seconds, at_once, begin),
        }
    });
    phases.collect()
}

/// Converts the seconds of a phase to points. A final interval under half a second is too noisy and is omitted.
fn points(seconds: &[Second], at_once: usize, begin: f64) -> Vec<Point> {
    let whole = match seconds {
        [before @ .., last] if last.seconds < 0.5 && !before.is_empty() => before,
        all => all,
    };
    let mut begin = begin;
    let points = whole.chunks(at_once).map(|chunk| {
        let length: f64 = chunk.iter().map(|second| second.seconds).sum();
        let per_second = |count: fn(&Second) -> u64| chunk.iter().map(count).sum::<u64>() as f64 / length;
        let point = Point {
            at: begin + length / 2.0,
            confirm: worst(chunk.iter().filter_map(|second| second.confirm_latency)),
            end_to_end: worst(chunk.iter().filter_map(|second| second.end_to_end_latency)),
            confirmed: per_second(|second| second.confirmed),
            acked: per_second(|second| second.acked),
        };
        begin += length;
        point
    });
    points.collect()
}

fn worst(of: impl Iterator<Item = Quantiles>) -> Option<Quantiles> {
    of.reduce(|one, other| Quantiles {
        p50_ms: one.p50_ms.max(other.p50_ms),
        p99_ms: one.p99_ms.max(other.p99_ms),
        max_ms: one.max_ms.max(other.max_ms),
    })
}

/// A line for each quantile of each kind of latency that was measured. Higher quantiles are paler.
fn latencies(phases: &[Phase<'_>]) -> Vec<Line> {
    type Latency = fn(&Point) -> Option<Quantiles>;
    type Quantile = fn(Quantiles) -> f64;
    let kinds: [(&str, RGBColor, Latency); 2] = [
        ("until confirmed", CONFIRM, |point| point.confirm),
        ("until delivered", DELIVER, |point| point.end_to_end),
    ];
    let quantiles: [(&str, u32, f64, Quantile); 3] = [
        ("p50", 3, 1.0, |latency| latency.p50_ms),
        ("p99", 2, 0.65, |latency| latency.p99_ms),
        ("max", 1, 0.5, |latency| latency.max_ms),
    ];
    let mut lines = Vec::new();
    for (kind, colour, latency) in kinds {
        for (name, width, opacity, quantile) in quantiles {
            lines.push(Line {
                name: format!("{kind}: {name}"),
                style: colour.mix(opacity).stroke_width(width),
                segments: segments(phases, |point| {
                    Some(quantile(latency(point)?).max(LATENCY_MS_MIN))
                }),
            });
        }
    }
    lines.retain(|line| !line.segments.is_empty());
    lines
}

/// The line of acks is thinner, because it often lies on the other.
fn throughputs(phases: &[Phase<'_>]) -> [Line; 2] {
    let line = |name: &str, style, rate: fn(&Point) -> f64| Line {
        name: name.to_owned(),
        style,
        segments: segments(phases, |point| Some(rate(point))),
    };
    [
        line("confirmed", CONFIRM.stroke_width(4), |point| point.confirmed),
        line("acked", DELIVER.stroke_width(2), |point| point.acked),
    ]
}

/// A segment ends with its phase, and at a point without a value.
fn segments(phases: &[Phase<'_>], value: impl Fn(&Point) -> Option<f64>) -> Vec<Vec<(f64, f64)>> {
    let place = |point: &Point| Some((point.at, value(point)?));
    phases
        .iter()
        .flat_map(|phase| phase.points.split(|point| value(point).is_none()))
        .filter(|points| !points.is_empty())
        .map(|points| points.iter().filter_map(place).collect())
        .collect()
}

fn values(lines: &[Line]) -> impl Iterator<Item = f64> {
    let places = lines.iter().flat_map(|line| &line.segments).flatten();
    places.map(|(_, value)| *value)
}

/// The powers of ten that include all values, at least two decades apart. None without values.
fn decades(lines: &[Line]) -> Option<Range<f64>> {
    let low = values(lines).reduce(f64::min)?.log10().floor();
    let high = values(lines).reduce(f64::max)?.log10().ceil().max(low + 2.0);
    // The margin keeps rounding from dropping the outermost labels.
    Some(10_f64.powf(low) * 0.99..10_f64.powf(high) * 1.01)
}

/// Draws the lines over time, with their legend beside them.
fn panel<Scale>(area: &Area<'_>, unit: &str, scale: Scale, phases: &[Phase<'_>], lines: &[Line]) -> Result<()>
where
    Scale: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
{
    let (area, legend) = area.split_horizontally(WIDTH - LEGEND_WIDTH);
    let length = phases.last().map_or(0.0, |phase| phase.time.end).max(1.0);
    let mut chart = ChartBuilder::on(&area)
        .margin(10)
        .x_label_area_size(40)
        .y_label_area_size(AXIS_WIDTH - 10)
        .build_cartesian_2d(0.0..length, scale)?;
    chart
        .configure_mesh()
        .x_desc("time, seconds since the measurement began")
        .y_desc(unit)
        .x_label_formatter(&|seconds| number(*seconds))
        .y_label_formatter(&|value| number(*value))
        .label_style(FONT)
        .light_line_style(TRANSPARENT)
        .bold_line_style(BLACK.mix(0.12))
        .draw()?;

    let Range {
        start: bottom,
        end: top,
    } = chart.y_range();
    for phase in phases.iter().filter(|_| phases.len() > 1) {
        let begin = phase.time.start;
        chart.draw_series([PathElement::new([(begin, bottom), (begin, top)], BLACK.mix(0.5))])?;
        chart
            .draw_series([EmptyElement::at((begin, top)) + Text::new(phase.name.to_owned(), (4, 4), FONT)])?;
    }
    for (line, y) in lines.iter().zip((20..).step_by(20)) {
        for segment in &line.segments {
            match segment[..] {
                [alone] => chart.draw_series([Circle::new(alone, 2, line.style.filled())])?,
                _ => chart.draw_series([PathElement::new(segment.clone(), line.style)])?,
            };
        }
        legend.draw(&PathElement::new([(0, y), (22, y)], line.style))?;
        legend.draw(&Text::new(line.name.as_str(), (28, y - 5), FONT))?;
    }
    Ok(())
}

/// Formats a number with at most two decimals, and without trailing zeros: `20,000`, `0.05`.
fn number(value: f64) -> String {
    match value < 1000.0 {
        true => ((value * 100.0).round() / 100.0).to_string(),
        false => grouped(value.round() as u64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(at: u64, confirm_ms: Option<f64>) -> Second {
        let quantiles = |ms: f64| Quantiles {
            p50_ms: ms,
            p99_ms: 2.0 * ms,
            max_ms: 4.0 * ms,
        };
        Second {
            at,
            seconds: 1.0,
            confirmed: 100 * u64::from(confirm_ms.is_some()),
            acked: 50,
            confirm_latency: confirm_ms.map(quantiles),
            end_to_end_latency: Some(quantiles(30.0)),
        }
    }

    fn steady(seconds: &[Second]) -> [Part<'_>; 1] {
        [Part {
            name: "steady",
            seconds,
        }]
    }

    /// The number of points in each segment of each line.
    fn counts(parts: &[Part<'_>], at_once: usize) -> Vec<usize> {
        let phases = phases(parts, at_once);
        let lines = latencies(&phases).into_iter().chain(throughputs(&phases));
        lines
            .flat_map(|line| line.segments)
            .map(|segment| segment.len())
            .collect()
    }

    /// The pixels of the lines that have this many points.
    fn drawn_lines(svg: &str, count: usize) -> Vec<Vec<(u32, u32)>> {
        let pixel = |text: &str| {
            let (x, y) = text.split_once(',').unwrap();
            (x.parse().unwrap(), y.parse().unwrap())
        };
        let lists = svg
            .split("points=\"")
            .skip(1)
            .map(|rest| rest.split_once('"').unwrap().0);
        let lines = lists.map(|list| Vec::from_iter(list.split_whitespace().map(pixel)));
        lines.filter(|line| line.len() == count).collect()
    }

    #[test]
    fn every_second_is_a_point_of_every_line() {
        let seconds: Vec<Second> = (0..10).map(|at| second(at, Some(3.0))).collect();
        let svg = svg("a <title> & more", "what came of it", &steady(&seconds));
        assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"));
        let lines = drawn_lines(&svg, 10);
        assert_eq!(
            lines.len(),
            8,
            "two kinds of latency by three, and two of throughput"
        );
        let (first, last) = (lines[0][0].0, lines[0][9].0);
        assert!(AXIS_WIDTH < first && first < last && last < WIDTH - LEGEND_WIDTH);
        // What takes longer is higher up: p50, p99 and max of confirms.
        assert!(lines[0][0].1 > lines[1][0].1 && lines[1][0].1 > lines[2][0].1);
        let border = HEADING_HEIGHT + LATENCY_HEIGHT;
        assert!(
            lines[..6]
                .concat()
                .iter()
                .all(|(_, y)| (HEADING_HEIGHT..border).contains(y))
        );
        assert!(
            lines[6..]
                .concat()
                .iter()
                .all(|(_, y)| (border..HEIGHT).contains(y))
        );
        for named in [
            "a &lt;title&gt; &amp; more",
            "latency, ms",
            "messages per second",
            "time, seconds",
            "until confirmed: p50",
            "until delivered: p99",
            "until delivered: max",
            "\nacked\n",
        ] {
            assert!(svg.contains(named), "{named} is missing");
        }
    }

    #[test]
    fn a_stall_is_a_gap_in_latencies_and_zero_in_throughput() {
        let confirms = [
            Some(1.0),
            Some(1.0),
            None,
            Some(900.0),
            None,
            Some(1.0),
            Some(0.0),
        ];
        let seconds: Vec<Second> = (0..).zip(confirms).map(|(at, ms)| second(at, ms)).collect();
        let parts = steady(&seconds);
        assert_eq!(counts(&parts, 1), [2, 1, 2, 2, 1, 2, 2, 1, 2, 7, 7, 7, 7, 7]);
        let [confirmed, _] = throughputs(&phases(&parts, 1));
        assert_eq!(confirmed.segments[0][2], (2.5, 0.0));
        assert_eq!(svg("", "", &parts).matches("<circle").count(), 3);
    }

    #[test]
    fn labels_have_no_trailing_zeros() {
        let numbers = [0.0, 0.05, 1.0, 2.5, 200.0, 20_000.0].map(number);
        assert_eq!(numbers, ["0", "0.05", "1", "2.5", "200", "20,000"]);
    }

    #[test]
    fn a_long_run_is_drawn_by_the_worst_of_several_seconds() {
        let mut seconds: Vec<Second> = (0..3_600).map(|at| second(at, Some(1.0))).collect();
        seconds[1_234] = second(1_234, Some(500.0));
        let svg = svg("", "", &steady(&seconds));
        assert!(svg.contains("a point is 6 seconds"));
        assert_eq!(drawn_lines(&svg, 600).len(), 8);
        let points = points(&seconds, 6, 0.0);
        assert_eq!(points[1_234 / 6].confirm.map(|of| of.max_ms), Some(2_000.0));
        assert!((points[1_234 / 6].confirmed - 100.0).abs() < 1e-9);
    }

    #[test]
    fn parts_follow_one_another_and_nothing_is_drawn_of_nothing() {
        let mut fill: Vec<Second> = (0..4).map(|at| second(at, Some(1.0))).collect();
        fill[3].seconds = 0.25;
        let drain = [second(0, None), second(1, None)];
        let parts = [("fill", &fill[..]), ("drain", &drain)].map(|(name, seconds)| Part { name, seconds });
        let both = svg("two", "", &parts);
        assert!(both.contains("\nfill\n") && both.contains("\ndrain\n"));
        // Three of the fill: a quarter of a second is no point. Its time goes by nevertheless.
        let [_, acked] = throughputs(&phases(&parts, 1));
        assert_eq!(acked.segments[0].len(), 3);
        assert_eq!(acked.segments[1][0], (3.75, 50.0));

        assert!(svg("", "", &steady(&[])).contains("no latency was measured"));
        assert_eq!(counts(&steady(&[]), 1), [0; 0]);
    }
}
