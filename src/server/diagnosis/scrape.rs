//! Parses the Prometheus text format from the `/metrics` endpoint of kelson or etcd, for
//! `cluster`.

use std::collections::BTreeMap;
use std::fmt;

use kelson_base::metrics::BucketCounts;

/// The series of one scrape, by metric name.
#[derive(Clone, Debug, Default)]
pub struct Scrape(BTreeMap<String, Vec<Series>>);

#[derive(Clone, Debug)]
struct Series {
    /// The raw label list, such as `a="b",c="d"`.
    labels: String,
    value: f64,
}

impl Scrape {
    /// Parses a response body, skipping comments and malformed lines.
    pub fn parse(text: &str) -> Self {
        let mut scrape = Self::default();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse() else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let labels = labels.strip_suffix('}').unwrap_or(labels).to_owned();
            scrape.0.entry(name.to_owned()).or_default().push(Series { labels, value });
        }
        scrape
    }

    fn series(&self, name: &str) -> &[Series] {
        self.0.get(name).map_or(&[], |series| series)
    }

    /// Returns the sum of a metric's series, or `None` if it has none.
    pub fn sum(&self, name: &str) -> Option<f64> {
        let series = self.series(name);
        (!series.is_empty()).then(|| series.iter().map(|series| series.value).sum())
    }

    /// Returns the label value and sample value of each series that has `label`.
    pub fn by_label<'a>(&'a self, name: &str, label: &'a str) -> impl Iterator<Item = (String, f64)> {
        self.series(name).iter().filter_map(move |series| Some((series.label(label)?, series.value)))
    }

    /// Returns the values of `labels` and the sample value of each series. A missing label is "".
    pub fn by_labels<const N: usize>(&self, name: &str, labels: [&str; N]) -> Vec<([String; N], f64)> {
        let row = |series: &Series| (labels.map(|label| series.label(label).unwrap_or_default()), series.value);
        self.series(name).iter().map(row).collect()
    }

    /// Returns a histogram, summed over all label values.
    pub(crate) fn histogram(&self, name: &str) -> BucketCounts {
        let mut histogram = BucketCounts::default();
        for (bound, count) in self.by_label(&format!("{name}_bucket"), "le") {
            let bound = if bound == "+Inf" { Some(f64::INFINITY) } else { bound.parse().ok() };
            if let Some(bound) = bound {
                histogram.add(bound, count as u64);
            }
        }
        histogram
    }
}

impl fmt::Display for Scrape {
    /// Writes the series in the text format, sorted by name and without comments.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().flat_map(|(name, all)| all.iter().map(move |series| (name, series))).try_for_each(
            |(name, series)| match series.labels.as_str() {
                "" => writeln!(f, "{name} {}", series.value),
                labels => writeln!(f, "{name}{{{labels}}} {}", series.value),
            },
        )
    }
}

impl Series {
    fn label(&self, name: &str) -> Option<String> {
        let mut rest = self.labels.as_str();
        loop {
            let (label_name, value) = rest.split_once("=\"")?;
            let (mut text, mut chars) = (String::new(), value.char_indices());
            let end = loop {
                match chars.next()? {
                    (index, '"') => break index,
                    (_, '\\') => match chars.next()? {
                        (_, 'n') => text.push('\n'),
                        (_, c) => text.push(c),
                    },
                    (_, c) => text.push(c),
                }
            };
            if label_name == name {
                return Some(text);
            }
            rest = value[end + 1..].trim_start_matches(',');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const METRICS: &str = r#"# HELP a A.
a 3
b{x="1",prefix="/a \"}\\ b"} 2
b{x="2",prefix="/c"} 5e+00
t_bucket{op="put",le="0.001"} 90
t_bucket{op="put",le="+Inf"} 100
t_bucket{op="txn",le="0.001"} 100
t_bucket{op="txn",le="+Inf"} 100
nonsense
"#;

    #[test]
    fn parses_sums_labels_and_histograms() {
        let scrape = Scrape::parse(METRICS);
        assert_eq!([scrape.sum("a"), scrape.sum("b"), scrape.sum("c")], [Some(3.0), Some(7.0), None]);
        let prefixes: Vec<_> = scrape.by_label("b", "prefix").collect();
        assert_eq!(prefixes, [("/a \"}\\ b".to_owned(), 2.0), ("/c".to_owned(), 5.0)]);
        let histogram = scrape.histogram("t");
        assert_eq!((histogram.count(), histogram.quantile_since(&BucketCounts::default(), 0.95)), (200, Some(0.001)));
    }
}
