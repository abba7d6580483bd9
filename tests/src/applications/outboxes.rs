//! Applications that make two changes, of which only one may happen.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use tikv_core::{Error, Transaction};
use tikv_mock::Sim;
use tikv_mock::check::CheckResult;

use super::support::{add, check_eq, connect, number, retry, rows, service, stored};

/// Bug: the closure of `transact` sends a mail. Twin: the mail is sent after the commit.
pub(super) async fn side_effect_in_transact(sim: &Sim, has_bug: bool) -> CheckResult {
    let client = connect(sim).await?;
    let mails = Cell::new(0);
    let sell = async |txn: Transaction| {
        add(&txn, "sold", 1).await?;
        if has_bug {
            mails.set(mails.get() + 1);
        }
        Ok::<_, Error>(())
    };
    sim.race(3, async |_| {
        if client.transact(sell).await.is_ok() && !has_bug {
            mails.set(mails.get() + 1);
        }
    })
    .await;
    sim.stop_faults().await;
    let are_too_many = mails.get() > stored(sim, "sold");
    check_eq("more mails than sales", are_too_many, false)
}

/// Bug: an event is published after the commit of its order. Twin: it goes through an outbox.
pub(super) async fn event_published_without_an_outbox(sim: &Sim, has_bug: bool) -> CheckResult {
    let published = RefCell::new(BTreeSet::new());
    sim.start_faults();
    service(sim, "shop", async |client| {
        for id in 0..3 {
            let order = (format!("order/{id}"), id.to_string());
            if client.key_exists(&order.0).await? {
                continue;
            }
            if has_bug {
                client.batch_put([order]).await?;
                published.borrow_mut().insert(id);
            } else {
                let event = (format!("outbox/{id}"), id.to_string());
                client.batch_put([order, event]).await?;
            }
        }
        for event in rows(client, "outbox/").await? {
            published.borrow_mut().insert(number(Some(event.value())));
            client.delete(event.key().clone()).await?;
        }
        Ok(())
    })
    .await;
    check_eq("the published events", published.take().len(), 3)
}

/// Bug: a file is renamed in two commits, which are each retried. Twin: one transaction.
pub(super) async fn crash_between_two_commits(sim: &Sim, has_bug: bool) -> CheckResult {
    sim.cluster().put("file/draft", "7");
    sim.start_faults();
    service(sim, "files", async |client| {
        let Some(content) = client.get("file/draft").await? else {
            return Ok(());
        };
        if has_bug {
            retry(sim, async || client.delete("file/draft").await).await;
            retry(sim, async || {
                client.put("file/final", content.clone()).await
            })
            .await;
            return Ok(());
        }
        let rename = async |txn: Transaction| {
            txn.delete("file/draft").await?;
            txn.put("file/final", content.clone()).await
        };
        client.transact(rename).await
    })
    .await;
    sim.stop_faults().await;
    check_eq("the renamed file", stored(sim, "file/final"), 7)
}
