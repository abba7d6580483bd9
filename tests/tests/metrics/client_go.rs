//! Checks the table of client-go's metrics against the scrapes of all scenarios.

use super::scene::{Scrape, Selector};

/// Whether a scrape has the type, and a series with these labels that has recorded something.
fn has(scrape: &Scrape, wanted: &Selector, kind: &str) -> bool {
    let mut wanted = wanted.clone();
    let found = scrape.types.get(&wanted.name);
    // The exporter does not repeat a suffix.
    if kind == "histogram" && !wanted.name.ends_with("_count") {
        wanted.name += "_count";
    }
    let is_recorded = |(series, value): &(Selector, f64)| {
        wanted.matches(series) && (kind == "gauge" || *value > 0.0)
    };
    found.is_some_and(|found| found == kind) && scrape.samples.iter().any(is_recorded)
}

#[test]
fn every_mapped_metric_of_client_go_is_recorded() {
    let scrapes = super::scrapes();
    let (mut checked, mut missing) = (0, Vec::new());
    for row in include_str!("../data/client-go-metrics.tsv")
        .lines()
        .skip(1)
    {
        let [_, _, symbol, place, note, _] = row.split('\t').collect::<Vec<_>>()[..] else {
            panic!("not six columns: {row}");
        };
        if place == "n/a" || place.starts_with(char::is_uppercase) {
            continue;
        }
        let kind = match note.split(';').next() {
            Some(kind @ ("counter" | "gauge" | "histogram")) => kind,
            _ => panic!("the note does not begin with a type: {row}"),
        };
        let wanted = Selector::parse(place);
        checked += 1;
        if !scrapes.iter().any(|scrape| has(scrape, &wanted, kind)) {
            missing.push(format!("{symbol}: {kind} {place}"));
        }
    }
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
    assert!(checked > 230, "{checked}");
}
