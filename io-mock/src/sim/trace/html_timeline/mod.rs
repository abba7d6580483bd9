//! The data of the HTML timeline: requests and replies with their times, and notes about faults.
//! [`html`] writes the page.
//!
//! Recording does not influence the run. A request that arrives is matched by its text; of two
//! equal ones the older is taken.

mod html;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};

use tikv_core::driver::{Instant, Reply};

use crate::address_book::Node;
use crate::sim::client_id::ClientId;
use crate::sim::operations::Waiter;
use crate::sim::trace::describe::RequestRef;

/// The recorded timeline of a run.
#[derive(Debug, Default)]
pub(crate) struct HtmlTimeline {
    /// The time of each row, in order.
    rows: Vec<Instant>,
    exchanges: Vec<RpcSpan>,
    notes: Vec<Note>,
    /// The numbers that transactions have in the report, by their start timestamps.
    pub(crate) transaction_numbers: BTreeMap<u64, usize>,
    /// Requests that have not arrived, by their text.
    unserved: BTreeMap<(ClientId, Node, String), VecDeque<usize>>,
    /// Requests without a reply.
    waiting: BTreeMap<Waiter, usize>,
}

/// A request and its reply.
#[derive(Debug)]
struct RpcSpan {
    client: ClientId,
    node: Node,
    text: String,
    /// The start timestamp of its transaction.
    txn: Option<u64>,
    /// The row in which it was sent; `None` for a duplicate.
    sent: Option<usize>,
    /// The row in which it arrived, and the result.
    served: Option<(usize, String)>,
    /// The row in which the reply arrived, and the error if it was one.
    answered: Option<(usize, Option<String>)>,
}

/// A note that belongs to no request.
#[derive(Debug)]
struct Note {
    row: usize,
    text: String,
}

/// The text of a request for a timestamp.
const TIMESTAMP: &str = "Tso";

impl HtmlTimeline {
    /// Adds a row, and returns its index.
    pub(crate) fn row(&mut self, now: Instant) -> usize {
        self.rows.push(now);
        self.rows.len() - 1
    }

    /// A client sends a request.
    pub(crate) fn on_request(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        waiter: Waiter,
        asked: RequestRef<'_>,
    ) {
        let txn = asked.transaction();
        self.sends(now, client, node, waiter, asked.to_string(), txn);
    }

    /// A client requests a timestamp.
    pub(crate) fn on_tso_request(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        waiter: Waiter,
    ) {
        self.sends(now, client, node, waiter, TIMESTAMP.to_owned(), None);
    }

    /// A client sends a request with this description.
    pub(crate) fn sends(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        waiter: Waiter,
        text: String,
        txn: Option<u64>,
    ) {
        let sent = self.row(now);
        let exchange = self.exchanges.len();
        let same = self.unserved.entry((client, node, text.clone()));
        same.or_default().push_back(exchange);
        self.waiting.insert(waiter, exchange);
        self.exchanges.push(RpcSpan {
            client,
            node,
            text,
            txn,
            sent: Some(sent),
            served: None,
            answered: None,
        });
    }

    /// A node has executed a request.
    pub(crate) fn on_served(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        asked: RequestRef<'_>,
        answer: String,
    ) {
        let row = self.row(now);
        let text = asked.to_string();
        let key = (client, node, text);
        let sent = self.unserved.get_mut(&key).and_then(VecDeque::pop_front);
        match sent {
            Some(exchange) => self.exchanges[exchange].served = Some((row, answer)),
            None => self.exchanges.push(RpcSpan {
                client,
                node,
                text: key.2,
                txn: asked.transaction(),
                sent: None,
                served: Some((row, answer)),
                answered: None,
            }),
        }
    }

    /// PD has served a request to its HTTP API.
    pub(crate) fn on_http_served(&mut self, now: Instant, waiter: Waiter, status: u16) {
        if let Some(&exchange) = self.waiting.get(&waiter) {
            self.exchanges[exchange].served = Some((self.row(now), status.to_string()));
        }
    }

    /// PD has handed out `count` timestamps.
    pub(crate) fn on_timestamp(
        &mut self,
        now: Instant,
        client: ClientId,
        node: Node,
        count: u32,
        answer: &str,
    ) {
        let key = (client, node, TIMESTAMP.to_owned());
        for _ in 0..count {
            let wish = self.unserved.get_mut(&key).and_then(VecDeque::pop_front);
            let Some(exchange) = wish else { return };
            let row = self.row(now);
            self.exchanges[exchange].served = Some((row, answer.to_owned()));
        }
    }

    /// A client receives a reply.
    pub(crate) fn on_reply(&mut self, now: Instant, waiter: Waiter, reply: &Reply) {
        let Some(exchange) = self.waiting.remove(&waiter) else {
            return;
        };
        let failure = match reply {
            Reply::Response(Err(error))
            | Reply::Timestamp(Err(error))
            | Reply::Http(Err(error)) => Some(error.to_string()),
            _ => None,
        };
        let row = self.row(now);
        self.exchanges[exchange].answered = Some((row, failure));
    }

    /// Adds a note.
    pub(crate) fn log(&mut self, now: Instant, text: String) {
        let row = self.row(now);
        self.add_note(row, text);
    }

    /// Adds the note of an empty [row](Self::row).
    pub(crate) fn add_note(&mut self, row: usize, text: String) {
        self.notes.push(Note { row, text });
    }

    /// Writes the run.
    ///
    /// # Errors
    ///
    /// It can't be written.
    pub(crate) fn write(&self, form: Form, out: &mut dyn Write, title: &str) -> io::Result<()> {
        match form {
            Form::Page => html::write(self, out, title),
            Form::Svg => html::write_svg(self, out),
        }
    }
}

/// The output format of a timeline.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Form {
    /// An HTML page with controls.
    Page,
    /// An image.
    Svg,
}
