//! The examples of the book on testing: one application, in unit tests, over gRPC, on async-std
//! and in simulation.

// ANCHOR: application
use tikv::{Result, TransactionClient};

/// Books a seat for a guest. Fails if somebody has it.
async fn book(client: &TransactionClient, seat: &str, guest: &str) -> Result<()> {
    let insert = async |txn: tikv::Transaction| txn.insert(seat, guest).await;
    client.transact(insert).await
}
// ANCHOR_END: application

// ANCHOR: unit
use tikv_mock::{Cluster, Failure};

#[tokio::test]
async fn a_seat_is_booked_once() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;

    // The next request fails, and the client repeats it.
    cluster.fail_next("seat/7", Failure::ServerIsBusy);
    book(&client, "seat/7", "ann").await?;
    assert!(book(&client, "seat/7", "bob").await.is_err());

    assert_eq!(cluster.get("seat/7"), Some("ann".into()));
    Ok(())
}
// ANCHOR_END: unit

#[tokio::test(start_paused = true)]
async fn a_seat_is_freed_by_a_timer() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    book(&client, "seat/7", "ann").await?;

    let hour = std::time::Duration::from_secs(3_600);
    let timer = tokio::spawn(async move {
        tokio::time::sleep(hour).await;
        client
            .transact(async |txn| txn.delete("seat/7").await)
            .await
    });
    tokio::time::timeout(hour * 2, timer)
        .await
        .unwrap()
        .unwrap()?;
    assert_eq!(cluster.get("seat/7"), None);
    Ok(())
}

// ANCHOR: simulation
#[test]
fn no_seat_is_booked_twice() {
    tikv_mock::simulate("no_seat_is_booked_twice", async |sim| {
        let client = sim.client().await?;
        let guests = ["ann", "bob", "eve"];
        // Three bookings at once, while requests are lost, regions split and stores restart.
        let bookings = sim.race(3, async |n| book(&client, "seat/7", guests[n]).await);
        let bookings = bookings.await;
        sim.stop_faults().await;

        // A booking that failed may have taken effect. One that succeeded must have.
        for (guest, booking) in guests.into_iter().zip(bookings) {
            if booking.is_ok() {
                assert_eq!(sim.cluster().get("seat/7"), Some(guest.into()));
            }
        }
        Ok(())
    });
}
// ANCHOR_END: simulation

#[tokio::test]
async fn seats_are_booked_while_a_store_is_down() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    book(&client, "seat/1", "ann").await?;

    let outage = cluster.stop_leader_of("seat/2");
    book(&client, "seat/2", "ann").await?;
    drop(outage); // The store starts again.

    book(&client, "seat/3", "ann").await
}

// ANCHOR: hook
#[tokio::test]
async fn a_booking_of_unknown_outcome_is_reported() -> Result<()> {
    let cluster = Cluster::start();
    let client = cluster.client().await?;
    let client = client.with_timeout(std::time::Duration::from_millis(200));

    // A small transaction is committed by its first request, whose response is lost again and
    // again.
    cluster.on_request(|request| (request.command == "Prewrite").then_some(Failure::LoseReply));
    let error = book(&client, "seat/7", "ann").await.unwrap_err();

    assert!(error.is_undetermined());
    assert_eq!(cluster.get("seat/7"), Some("ann".into()));
    Ok(())
}
// ANCHOR_END: hook

#[tokio::test]
async fn each_test_begins_with_the_same_seats() -> Result<()> {
    let prepared = Cluster::start();
    prepared.put("seat/7", "ann");
    // A copy of the whole cluster: data, regions, stores and PD.
    let copy = prepared.with(|cluster, _| cluster.clone());

    for _ in 0..3 {
        let cluster = Cluster::builder().from_cluster(copy.clone()).start();
        let client = cluster.client().await?;
        assert!(book(&client, "seat/7", "bob").await.is_err());
        book(&client, "seat/8", "bob").await?;
    }
    Ok(())
}

#[cfg(feature = "async-std")]
mod on_async_std {
    use super::{Cluster, Result, book};

    #[test]
    fn seats_are_booked() -> Result<()> {
        async_std::task::block_on(async {
            let cluster = Cluster::start();
            let client = cluster.client().await?;
            let bookings = (0..8).map(|seat| {
                let client = client.clone();
                async_std::task::spawn(async move {
                    book(&client, &format!("seat/{seat}"), "ann").await
                })
            });
            for booking in bookings.collect::<Vec<_>>() {
                booking.await?;
            }
            assert_eq!(cluster.get("seat/5"), Some("ann".into()));
            Ok(())
        })
    }
}

#[tokio::test]
async fn a_seat_is_booked_over_grpc() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = Cluster::start();
    let pd = cluster.serve().await?;
    let client = tikv::connect(pd).await?;

    cluster.restart_leader_of("seat/7");
    book(&client, "seat/7", "ann").await?;
    assert_eq!(cluster.get("seat/7"), Some("ann".into()));
    Ok(())
}

use tikv_mock::server::GrpcCluster;

#[tokio::test]
async fn seats_are_booked_when_a_port_closes() -> Result<(), Box<dyn std::error::Error>> {
    let servers = GrpcCluster::builder().stores(3).start().await?;
    let client = tikv::connect(servers.pd_endpoints()).await?;
    servers.set_store_latency(1, std::time::Duration::from_millis(5));
    book(&client, "seat/1", "ann").await?;

    servers.stop_store(1).await;
    servers.fail_over(1);
    book(&client, "seat/2", "ann").await?;

    assert_eq!(servers.cluster().get("seat/2"), Some("ann".into()));
    servers.stop().await;
    Ok(())
}

use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3_600);

/// Frees a seat after an hour, in the background.
fn free_later(client: TransactionClient, seat: &'static str) -> JoinHandle<Result<()>> {
    tokio::spawn(async move {
        sleep(HOUR).await;
        client.transact(async |txn| txn.delete(seat).await).await
    })
}

#[test]
fn a_seat_is_free_after_an_hour() {
    // Each run simulates an hour, so 10 runs replace the usual 200.
    let simulation = tikv_mock::Simulation::new("a_seat_is_free_after_an_hour").runs(10);
    simulation.run_with_error::<Box<dyn std::error::Error>>(async |sim| {
        let client = sim.client().await?;
        book(&client, "seat/7", "ann").await?;
        let freed = free_later(client, "seat/7");

        sim.start_faults();
        sleep(HOUR / 2).await;
        assert_eq!(sim.cluster().get("seat/7"), Some("ann".into()));
        freed.await??;
        assert_eq!(sim.cluster().get("seat/7"), None);
        Ok(())
    });
}

#[test]
fn a_failed_booking_can_be_repeated() {
    use tikv_mock::{Fault, Faults, Simulation};

    let faults = Faults::all().without(Fault::Flashback).without(Fault::Gc);
    let simulation = Simulation::new("a_failed_booking_can_be_repeated");
    simulation.runs(20).faults(faults).run(async |sim| {
        let client = sim.client().await?;
        sim.start_faults();
        while let Err(error) = client.put("seat/7", "ann").await {
            assert!(error.is_temporary() || error.is_undetermined(), "{error}");
        }
        Ok(())
    });
}

// ANCHOR: process
#[test]
fn a_move_to_another_seat_survives_a_crash() {
    let simulation = tikv_mock::Simulation::new("a_move_to_another_seat_survives_a_crash");
    simulation.runs(20).run(async |sim| {
        sim.cluster().put("seat/7", "ann");
        sim.start_faults();
        // With two commits, a crash between them would leave Ann without a seat.
        let change_seats = async |txn: tikv::Transaction| {
            if let Some(guest) = txn.get("seat/7").await? {
                txn.delete("seat/7").await?;
                txn.put("seat/8", guest).await?;
            }
            Ok::<_, tikv::Error>(())
        };
        let desk = sim.process("desk", async |client| {
            let client = client.with_timeout(std::time::Duration::from_secs(5));
            client.transact(change_seats).await
        });
        if desk.await.is_ok() {
            assert_eq!(sim.cluster().get("seat/8"), Some("ann".into()));
        }
        Ok(())
    });
}
// ANCHOR_END: process
