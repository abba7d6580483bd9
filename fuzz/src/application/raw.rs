//! The calls of a raw client.

use tikv_core::RawClient;

use super::endings::{GRACE, cancelled_after, check, polls_of};
use crate::faulty_server::KEYS;
use crate::script::Script;

pub(super) async fn run(client: RawClient, mut plan: Script) {
    let atomic = client.with_atomic();
    while let Some(call) = plan.byte() {
        let key = *plan.pick(&KEYS);
        let polls = polls_of(call, &mut plan);
        let call = async {
            match call % 12 {
                0 => client.put(key, "value").await,
                1 => client.get(key).await.map(drop),
                2 => client.delete(key).await,
                3 => client.batch_put(KEYS.map(|key| (key, "value"))).await,
                4 => client
                    .batch_get(KEYS)
                    .await
                    .map(|values| assert_eq!(values.len(), KEYS.len())),
                5 => client
                    .scan("a".."e")
                    .limit(5)
                    .into_vec()
                    .await
                    .map(|rows| assert!(rows.len() <= 5)),
                6 => client
                    .scan(key..)
                    .reverse()
                    .limit(3)
                    .into_vec()
                    .await
                    .map(drop),
                7 => client.checksum("b"..).await.map(drop),
                8 => client.ttl(key).await.map(drop),
                9 => atomic.compare_and_swap(key, None, "value").await.map(drop),
                10 => atomic.compare_and_delete(key, "value").await.map(drop),
                _ => client.delete_range("b"..).await,
            }
        };
        let outcome = cancelled_after(polls, call).await;
        check(outcome);
    }
    client.close(GRACE).await;
}
