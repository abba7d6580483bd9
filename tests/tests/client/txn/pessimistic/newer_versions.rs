//! A lock call whose keys were all written after its transaction began.

use tikv_core::TransactionOptions;

use crate::{Requests, calm};

#[test]
fn the_requests_of_a_call_do_not_grow_with_its_newer_versions() {
    for fails_on_locks in [false, true] {
        calm(&[]).run(async move |sim| {
            let client = sim.client().await?;
            let options = TransactionOptions::pessimistic().fail_on_locks(fails_on_locks);
            let txn = client.begin_with(options).await?;
            let keys = ["a", "b", "c", "d", "e", "f"];
            for key in keys {
                client.put(key, "newer").await?;
            }
            client.current_timestamp().await?;

            let seen = Requests::record(&sim);
            let values = txn.batch_get_for_update(keys).await?;
            assert_eq!(values, vec![Some("newer".into()); keys.len()]);
            assert_eq!(seen.count("PessimisticLock"), 3);
            Ok(())
        });
    }
}
