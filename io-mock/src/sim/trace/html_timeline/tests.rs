//! The page of a whole run is self-contained, shows every message, and has the lanes of the run.

use std::io::Write;
use std::sync::{Arc, Mutex};

use crate::sim::{Fault, Faults, Report, RunLimits, Simulation};
use crate::workload::Workload;

/// A file in memory.
#[derive(Clone, Default)]
struct Page(Arc<Mutex<Vec<u8>>>);

impl Write for Page {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Page {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

fn draw(workload: Workload, seed: u64) -> (Report, String) {
    let page = Page::default();
    // Requests to addresses without a node have no lane.
    let faults = Faults::all()
        .without(Fault::StoreAddressChange)
        .without(Fault::AddRemoveStore)
        .without(Fault::PdMembershipChange);
    let simulation = workload.simulation(seed, &RunLimits::faults(faults));
    let report = workload.try_run(simulation.html_timeline(page.clone()));
    (report.unwrap(), page.text())
}

/// The number of occurrences of a text.
fn count(text: &str, what: &str) -> u64 {
    text.matches(what).count() as u64
}

#[test]
fn page_is_complete_and_self_contained() {
    for (workload, seed) in [
        (Workload::Bank, 1),
        (Workload::Bank, 2),
        (Workload::RawRegister, 3),
    ] {
        let (report, page) = draw(workload, seed);
        for outside in ["src=", "href=", "url(", "@import", "<link", "fetch("] {
            assert!(!page.contains(outside), "{outside}");
        }
        assert!(page.contains(&format!("seed {seed} ")), "its name");
        let asked = count(&page, "class=\"ask\"") + count(&page, "class=\"ask lost\"");
        assert_eq!(asked, report.stats.rpcs);
        for node in (1..=report.config.stores).map(|store| format!(">s{store}</text>")) {
            assert!(count(&page, &node) <= 1, "one lane each");
        }
        assert!(page.contains(">c0</text>") && page.contains(">pd0</text>"));
        assert_eq!(page.contains("class=\"x t1\""), workload == Workload::Bank);
    }
}

#[test]
fn timeline_does_not_change_the_digest() {
    let drawn = draw(Workload::Bank, 5).0;
    let plain = Workload::Bank.run(5, &RunLimits::faults(drawn.config.faults.faults()));
    assert_eq!(drawn, plain.unwrap());
}

#[test]
fn html_is_escaped() {
    let page = Page::default();
    let simulation = Simulation::seed(1).html_timeline(page.clone());
    simulation.run(async |sim| {
        sim.log(|| "<script>&".to_owned());
        Ok(())
    });
    assert!(page.text().contains("&lt;script&gt;&amp;"));
}

#[test]
fn invisible_characters_are_escaped() {
    const INVISIBLE: &str = "\u{202e}\u{2066}\u{200f}\u{61c}\u{200b}\u{feff}\u{e0041}\u{1b}\u{9b}";
    let page = Page::default();
    let simulation = Simulation::seed(1).html_timeline(page.clone());
    simulation.run(async |sim| {
        sim.log(|| format!("note ü{INVISIBLE}"));
        sim.client().await?.put(format!("k{INVISIBLE}"), "").await?;
        Ok(())
    });
    let text = page.text();
    assert!(!text.contains(|letter| INVISIBLE.contains(letter)));
    assert!(text.contains(r"note ü\u{202e}") && text.contains(r"k\u{202e}"));
}

#[test]
fn image_has_the_drawing_of_the_page() {
    let draw = |page: &Page, is_svg: bool| {
        let run = Simulation::seed(1);
        let run = match is_svg {
            true => run.svg_timeline(page.clone()),
            false => run.html_timeline(page.clone()),
        };
        run.run(async |sim| {
            sim.client().await.expect("PD answers");
            Ok(())
        });
        page.text()
    };
    let (html, svg) = (draw(&Page::default(), false), draw(&Page::default(), true));
    assert!(svg.starts_with("<svg xmlns=") && svg.trim_end().ends_with("</svg>"));
    assert!(!svg.contains("<script"));
    let messages = |text: &str| {
        text.lines()
            .filter(|line| line.starts_with("<g class=\"x"))
            .count()
    };
    assert_eq!(messages(&svg), messages(&html));
    assert_ne!(messages(&svg), 0);
}
