//! Calls with a timeout that arrive faster than their key can be written, on a healthy cluster.

use std::time::Duration;

use tikv_core::TransactionClient;

use super::operation::{Handles, Operation};
use super::transaction_time;
use crate::check::progress::{Call, Load, Outcome, Overload};
use crate::check::{CheckResult, Violation};
use crate::sim::{Sim, SimRng};

/// The calls of a single caller that measure the capacity of the key.
const MEASURED_CALLS: u32 = 60;
const CALLS: u32 = 400;

pub(super) async fn run(sim: &Sim, clients: &[TransactionClient], rng: &mut SimRng) -> CheckResult {
    let work = rng.duration(Duration::ZERO..=transaction_time(sim));
    let operation = match rng.below(5) {
        0 => Operation::Put,
        1 => Operation::Transact { work },
        2 => Operation::Pessimistic { work },
        _ => Operation::Update,
    };
    let mut handles = Handles {
        sim: sim.clone(),
        client: clients[0].clone(),
        snapshot: clients[0].snapshot().await?,
        number: 0,
    };
    let began = sim.now();
    for _ in 0..MEASURED_CALLS {
        operation.run(&handles).await?;
    }
    let each = sim.now().since(began) / MEASURED_CALLS;
    let (percent, timeout) = (
        rng.range(150..=300) as u32,
        each * rng.range(20..=80) as u32,
    );
    let describe = |Violation { rule, detail }| {
        let clients = clients.len();
        let detail = format!(
            "{operation:?} of {clients} clients takes {each:?}, has {timeout:?}, and arrives at \
             {percent} % of the capacity: {detail}"
        );
        Violation { rule, detail }
    };

    let (began, mut tasks) = (sim.now(), Vec::new());
    for _ in 0..CALLS {
        handles.client = clients[rng.index(clients.len())].with_timeout(timeout);
        let on = handles.clone();
        let call = async move {
            let result = on.sim.within(timeout * 2, operation.run(&on)).await;
            (result, on.sim.now())
        };
        tasks.push((sim.now(), sim.spawn(call)));
        sim.sleep(rng.duration_with_mean(each * 100 / percent))
            .await;
    }
    let last_arrival = sim.now();
    let mut overload = Overload {
        calls: CALLS,
        capacity: (last_arrival.since(began).as_nanos() / each.as_nanos()) as u32,
        ..Overload::default()
    };
    let alone = operation.time_alone(transaction_time(sim));
    for (began, task) in tasks {
        let (result, ended) = task.await;
        let outcome = match &result {
            None => Outcome::Pending,
            Some(Ok(())) => {
                overload.commits += u32::from(ended <= last_arrival);
                Outcome::Succeeded
            }
            Some(Err(error)) => {
                overload.undetermined += u32::from(error.is_undetermined());
                Outcome::Failed
            }
        };
        let call = Call {
            began,
            timeout: Some(timeout),
            alone,
            load: Load {
                round: alone * CALLS,
                is_local: false,
            },
            load_in_trouble: None,
        };
        if let Some(rule) = call.violated_rule(outcome, ended, None) {
            let detail = format!("{result:?} after {:?}", ended.since(began));
            return Err(describe(Violation::new(rule, detail)));
        }
    }
    sim.log(|| format!("{overload:?}"));
    overload.check().map_err(describe)
}
