//! The faults of the servers. At most one store and one member of PD are down at a time, while
//! regions are split and merged and their leaders move. One link to a server has a fault at a time.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tikv::{HttpRequest, Key, KeyRange, TransactionClient};
use tikv_mock::sim::SimRng;
use tikv_proto::pdpb;
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::Result;
use crate::links::{LinkState, Links};
use crate::servers::{NODES, Server, Servers, until_ok};
use crate::tally::Tally;

pub(crate) const STORE_FAULTS: [&str; 2] = ["store kills", "store pauses"];
const PD_FAULTS: [&str; 2] = ["PD kills", "PD pauses"];
const SPLITS: &str = "splits";
const MERGES: &str = "merges";
const TRANSFERS: &str = "leader transfers";
/// The faults of links, with their names for a store and for a member of PD.
const LINK_FAULTS: [(LinkState, [&str; 2]); 4] = [
    (LinkState::Cut, ["store links cut", "PD links cut"]),
    (
        LinkState::Silent,
        ["store links silenced", "PD links silenced"],
    ),
    (
        LinkState::NoRequests,
        ["store links without requests", "PD links without requests"],
    ),
    (
        LinkState::NoResponses,
        [
            "store links without responses",
            "PD links without responses",
        ],
    ),
];

/// The number of faults of links in all rounds. The kinds take turns, so that a run has them all.
static LINK_TURN: AtomicUsize = AtomicUsize::new(0);

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The names of all kinds of faults.
pub(crate) fn kinds() -> impl Iterator<Item = &'static str> {
    let of_links = LINK_FAULTS.into_iter().flat_map(|(_, names)| names);
    let of_servers = STORE_FAULTS.into_iter().chain(PD_FAULTS);
    of_servers
        .chain([SPLITS, MERGES, TRANSFERS])
        .chain(of_links)
}

/// The faults of one round.
pub(crate) struct Faults<'a> {
    pub(crate) seed: u64,
    /// A client with a short timeout, whose links have no faults.
    pub(crate) admin: TransactionClient,
    /// The keys of the workload.
    pub(crate) keys: &'a [Key],
    /// Whether more faults are wanted.
    pub(crate) should_continue: &'a dyn Fn() -> bool,
    /// Gets a line for each fault, with the time since `began`.
    pub(crate) log: &'a File,
    pub(crate) began: Instant,
    pub(crate) tally: &'a RefCell<Tally>,
}

impl Faults<'_> {
    /// Causes faults while they are wanted. Afterwards all processes run.
    pub(crate) async fn run(&self, servers: &mut Servers) -> Result {
        let others = self.disturb_links_and_regions(servers);
        tokio::try_join!(others, self.disturb_processes(servers)).map(drop)
    }

    /// Causes the faults that leave the processes alone. Afterwards all links are open.
    pub(crate) fn disturb_links_and_regions<'s>(
        &'s self,
        servers: &Servers,
    ) -> impl Future<Output = Result> + use<'s> {
        let (links, pd) = (servers.links.clone(), servers.pd_endpoints());
        let stores = Vec::from_iter(servers.stores.iter().map(Server::address));
        let this: &'s Faults<'s> = self;
        async move {
            let links = this.disturb_links(&links, &stores, &pd);
            tokio::try_join!(links, this.change_regions()).map(drop)
        }
    }

    async fn disturb_links(&self, links: &Links, stores: &[String], pd: &[String]) -> Result {
        let rng = &mut SimRng::stream(self.seed, "links");
        while self.wait(rng.duration(3 * SECOND..=12 * SECOND)).await {
            let turn = LINK_TURN.load(Ordering::Relaxed);
            let (state, [of_store, of_pd]) = LINK_FAULTS[turn / 2 % LINK_FAULTS.len()];
            let (kind, address) = match turn % 2 {
                0 => (of_store, &stores[rng.index(NODES)]),
                _ => {
                    let urls = self.pd_leader().await.unwrap_or_default().client_urls;
                    let leader = pd
                        .iter()
                        .find(|it| urls.iter().any(|url| url.ends_with(*it)));
                    (
                        of_pd,
                        leader
                            .filter(|_| rng.below(4) > 0)
                            .unwrap_or(&pd[rng.index(NODES)]),
                    )
                }
            };
            // The longer ones exceed the time in which keepalive finds a silent connection.
            let time = MILLISECOND * rng.log_uniform(1_500..=20_000) as u32;
            // A fault of a link without connections would test nothing.
            if links.set(address, state) {
                LINK_TURN.store(turn + 1, Ordering::Relaxed);
                self.note(kind, &format!("{address} for {time:?}"))?;
                self.wait(time).await;
            }
            links.set(address, LinkState::Open);
        }
        Ok(())
    }

    async fn pd_leader(&self) -> Option<Box<pdpb::Member>> {
        let request = pdpb::GetMembersRequest::default();
        self.admin.pd().send(request).await.ok()?.leader
    }

    /// Kills and pauses servers.
    pub(crate) async fn disturb_processes(&self, servers: &mut Servers) -> Result {
        // TiKV exits if PD has no leader while it starts. So a start and a fault of PD take turns.
        let pd_turn = &Mutex::new(());
        let stores = self.disturb_stores(&mut servers.stores, pd_turn);
        let pd = self.disturb_pd(&mut servers.pd, pd_turn);
        tokio::try_join!(stores, pd).map(drop)
    }

    async fn disturb_stores(&self, stores: &mut [Server], pd_turn: &Mutex<()>) -> Result {
        let rng = &mut SimRng::stream(self.seed, "stores");
        while self.wait(rng.duration(2 * SECOND..=10 * SECOND)).await {
            let store = &mut stores[rng.index(NODES)];
            if self.take_down(store, STORE_FAULTS, rng).await? {
                let _turn = pd_turn.lock().await;
                store.restart()?;
                until_ok(async || Ok(store.is_listening()?.then_some(()).ok_or("it is starting")))
                    .await?;
            }
        }
        Ok(())
    }

    async fn disturb_pd(&self, members: &mut [Server], pd_turn: &Mutex<()>) -> Result {
        let rng = &mut SimRng::stream(self.seed, "PD");
        while self.wait(rng.duration(5 * SECOND..=30 * SECOND)).await {
            let _turn = pd_turn.lock().await;
            let leader = self.pd_leader().await.map(|it| it.name);
            let leader = members
                .iter()
                .position(|it| Some(&it.name) == leader.as_ref());
            let member = &mut members[leader.filter(|_| rng.bool()).unwrap_or(rng.index(NODES))];
            if self.take_down(member, PD_FAULTS, rng).await? {
                member.restart()?;
            }
            // A leader that was paused may step down only now.
            sleep(3 * SECOND).await;
            member.check_running()?;
            until_ok(async || Ok(self.admin.current_timestamp().await)).await?;
        }
        Ok(())
    }

    /// Kills or pauses a server for a time, which may or may not be enough for an election. Returns
    /// whether it has to be started again.
    async fn take_down(
        &self,
        server: &mut Server,
        [kills, pauses]: [&'static str; 2],
        rng: &mut SimRng,
    ) -> Result<bool> {
        server.check_running()?;
        let (time, is_killed) = (
            MILLISECOND * rng.log_uniform(300..=12_000) as u32,
            rng.bool(),
        );
        let kind = if is_killed { kills } else { pauses };
        self.note(kind, &format!("{} for {time:?}", server.name))?;
        match is_killed {
            true => server.kill(),
            false => server.set_paused(true)?,
        }
        sleep(time).await;
        if !is_killed {
            server.set_paused(false)?;
        }
        Ok(is_killed)
    }

    async fn change_regions(&self) -> Result {
        let rng = &mut SimRng::stream(self.seed, "regions");
        while self.wait(rng.duration(SECOND / 5..=2 * SECOND)).await {
            match self.change_region(rng).await {
                Ok(Some((kind, detail))) => self.note(kind, &detail)?,
                Ok(None) => {}
                // The region may be changing already, or a server is down.
                Err(error) => self.write_line(&format!("no change of a region: {error}"))?,
            }
        }
        Ok(())
    }

    /// Returns the kind of the change that was accepted, and its details.
    async fn change_region(&self, rng: &mut SimRng) -> Result<Option<(&'static str, String)>> {
        let (regions, key) = (self.admin.regions(), &self.keys[rng.index(self.keys.len())]);
        regions.reload(KeyRange::all()).await?;
        let region = regions.locate(key).await?;
        let (kind, operator) = match rng.below(4) {
            0 if region.range.start() == key => {
                let before = regions.locate_end(..key.clone()).await?.id;
                let merge = json!({
                    "name": "merge-region", "source_region_id": region.id, "target_region_id": before,
                });
                (MERGES, merge)
            }
            0 | 1 => {
                let new = regions.split_at([key]).await?;
                return Ok((!new.is_empty()).then(|| (SPLITS, format!("at {key}"))));
            }
            _ => {
                let mut followers = region.peers.clone();
                followers.retain(|peer| Some(*peer) != region.leader);
                let store = rng.choose(&followers).ok_or("it has no follower")?.store;
                let transfer = json!({
                    "name": "transfer-leader", "region_id": region.id, "to_store_id": store,
                });
                (TRANSFERS, transfer)
            }
        };
        self.add_operator(&operator).await?;
        Ok(Some((kind, operator.to_string())))
    }

    async fn add_operator(&self, operator: &Value) -> tikv::Result<()> {
        let request = HttpRequest::new("POST", "/pd/api/v1/operators");
        let request = request.with_body(operator.to_string());
        self.admin
            .pd()
            .http(request)
            .await?
            .error_for_status()
            .map(drop)
    }

    /// Sleeps while faults are wanted. Returns whether they still are.
    pub(crate) async fn wait(&self, time: Duration) -> bool {
        let until = Instant::now() + time;
        while (self.should_continue)() && Instant::now() < until {
            sleep(50 * MILLISECOND).await;
        }
        (self.should_continue)()
    }

    /// Counts and logs an event.
    pub(crate) fn note(&self, kind: &'static str, detail: &str) -> Result {
        self.tally.borrow_mut().add(kind, 1);
        self.write_line(&format!("{kind}: {detail}"))
    }

    fn write_line(&self, text: &str) -> Result {
        let (mut log, time) = (self.log, self.began.elapsed().as_secs_f64());
        Ok(writeln!(log, "{time:8.3} s  {text}")?)
    }
}
