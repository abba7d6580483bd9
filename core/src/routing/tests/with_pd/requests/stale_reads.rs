//! Stale reads that prefer the leader's zone or a follower's, while stores fail. Each zone has one
//! replica, and the number of its store.

use super::*;

/// The state of the stores, then the read from zone 1 and the one from zone 2. `due` marks a region
/// that is due for a reload. A former leader refuses the plain read that it gets here, and serves
/// client-go's stale read.
const CASES: &str = "
    down2         | 1s       | ok            | 2S 1L       | ok lost*1
    failed2       | 1s       | ok due        | 1s          | ok due
    moved2        | 1s       | ok            | 2S 1s       | ok x
    evicted1      | 1s 2s    | ok            | 2S          | ok
    moved1        | 1s       | again x       | 2S          | ok
    down1         | 1s 2R    | ok lost*1 due | 2S          | ok
    failed1       | 2S       | ok due        | 2S          | ok due
    down1 moved1  | 1s 2R    | ok lost*1 due | 2S          | ok
    behind2       | 1s       | ok            | 2S 1L       | ok
    busy1         | 1s 2S    | ok            | 2S          | ok
    busy2         | 1s       | ok            | 2S 1L       | ok
    busy1 busy2   | 1s 2S 3S | ok            | 2S 1L 3S    | ok
    busy1 behind2 | 1s 2S 3S | ok            | 2S 1L 2S 3S | ok miss*1
    busy1 down2   | 1s 2S 3S | ok lost*1     | 2S 1L 3S    | ok lost*1
    down1 behind2 | 1s 2R    | ok lost*1 due | 2S 1L 2R    | ok lost*1 due
    down1 busy2   | 1s 2R 3R | ok lost*1 due | 2S 1L 3R    | ok lost*1 due
    down1 down2   | 1s 2R 3R | ok lost*2 due | 2S 1L 3R    | ok lost*2 due";

/// (client-go: TestRegionCacheStaleRead)
#[test]
fn region_cache_stale_read() {
    let mut wrong = Vec::new();
    for line in CASES.lines().skip(1) {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let state = columns[0];
        for zone in [1, 2] {
            let sender = Sender::new(state);
            sender.stores.answer(move |at| error_in(state, at));
            let report = sender.send(&format!("stale T due @{zone}"));
            let got = report.mismatch(columns[2 * zone - 1], columns[2 * zone]);
            wrong.extend(got.map(|got| format!("{state}, zone {zone}: {got}")));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

fn error_in(state: &str, at: &Attempt) -> &'static str {
    let is = |word: &str| has_word(state, &format!("{word}{}", at.store));
    let leader = if has_word(state, "evicted1") { 2 } else { 1 };
    let is_plain = !at.context.stale_read && !at.context.replica_read;
    match leader {
        _ if is("down") => "C",
        _ if is("moved") => "M",
        1 if is_plain && at.store != 1 => "N1",
        2 if is_plain && at.store != 2 => "N2",
        _ if is("busy") => "B",
        _ if is("behind") && at.context.stale_read => "X",
        _ => "",
    }
}

/// Without a limit for an attempt, a timeout leads to a health check.
#[test]
fn stale_reads_without_an_attempt_timeout() {
    check(
        "
        stale due @1            |          | 1s       | ok
        stale due @2            |          | 2S       | ok
        stale due @1 unchecked1 |          | 2S       | ok due
        stale due @2 unchecked1 |          | 2S       | ok due
        stale due @1 unchecked2 |          | 1s       | ok
        stale due @2 unchecked2 |          | 1s       | ok
        stale due @1            | M        | 1s       | again:region_not_found x
        stale due @2            | M        | 2S 1s    | ok x
        stale due @1            | D        | 1s 2R    | ok lost*1 due
        stale due @2            | D        | 2S 1L    | ok lost*1
        stale due @1            | D,B      | 1s 2R 3R | ok lost*1 due
        stale due @2            | D,B      | 2S 1L 3S | ok lost*1
        stale due @1            | B        | 1s 2S    | ok
        stale due @2            | B        | 2S 1L    | ok
        stale due @1            | B,B      | 1s 2S 3S | ok
        stale due @2            | B,B      | 2S 1L 3S | ok
        stale due @1            | B,D      | 1s 2S 3S | ok lost*1
        stale due @2            | B,D      | 2S 1L 3R | ok lost*1 due
        stale due @1            | B,X      | 1s 2S 3S | ok
        stale due @2            | X        | 2S 1L    | ok
        stale due @2            | X,B      | 2S 1L 2S | ok
        stale due @2            | X,D      | 2S 1L 2R | ok lost*1 due
        stale @1                | X,B      | 1s 2R 3R | ok
        stale @2                | X,N2     | 2S 1L 2L | ok
        stale @2                | X,PeerId | 2S 1L    | again:mismatch_peer_id x
        stale                   | B,W      | 1s 2S 3S | ok
        ",
    );
}
