//! Several addresses for one member of PD, and addresses that lead to another server.

use futures_util::StreamExt;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tikv::request::proto::meta_storagepb::PutRequest;
use tikv::{Error, HttpRequest, ResourceGroup};
use tikv_mock::network::Link;

use super::*;

impl Setup {
    /// Starts a cluster with the id 4242 on the same network.
    async fn other_cluster(&self) -> GrpcCluster {
        let config = tikv_mock::cluster::Config {
            cluster_id: 4242,
            ..Default::default()
        };
        let builder = GrpcCluster::builder().config(config);
        builder.network(&self.network).start().await.unwrap()
    }

    /// Makes the first member of PD advertise these names, all of which lead to it.
    fn advertise(&self, names: &[&str]) {
        names.iter().for_each(|it| self.network.alias(it, &self.pd));
        let urls = names.iter().map(|it| format!("http://{it}")).collect();
        self.cluster
            .with(|state, _| state.pd_mut().set_client_urls(0, urls));
    }

    /// Lets new connections to `name` reach `target`, and breaks the present ones.
    fn redirect(&self, name: &str, target: impl ToString) {
        self.network.alias(name, target);
        self.network.reset(name);
    }
}

#[tokio::test(start_paused = true)]
async fn the_advertised_url_that_leads_to_the_leader_is_used() {
    for given in ["public:2379", "balancer:2379"] {
        for private in ["refuses", "hangs", "is a store", "is another cluster"] {
            let setup = Setup::new().await;
            let other = setup.other_cluster().await;
            setup.advertise(&["private:2379", "public:2379"]);
            setup.network.alias("balancer:2379", &setup.pd);
            match private {
                "refuses" => setup.network.refuse_connects("private:2379"),
                "hangs" => setup.network.partition("private:2379"),
                "is a store" => setup.redirect("private:2379", &setup.store),
                _ => setup.redirect("private:2379", other.pd_address()),
            }
            let began = Instant::now();
            let client = setup.config().connect(given).await.unwrap();
            client.put("k", "v").await.unwrap();
            let pd = client.pd();
            let members = pd.http(HttpRequest::get("/pd/api/v1/members"));
            assert_eq!(members.await.unwrap().status, 200);
            assert!(began.elapsed() < secs(1), "{given}, {private}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_changes_between_the_urls_of_a_member() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(1)).await;
    let names = ["a:2379", "b:2379"];
    setup.advertise(&names);
    let client = setup.config().connect(names[0]).await.unwrap();
    for lost in [names[0], names[1], names[0]] {
        setup.network.partition(lost);
        let client = client.with_timeout(secs(10));
        client.current_timestamp().await.unwrap();
        setup.network.heal(lost);
    }
}

#[tokio::test(start_paused = true)]
async fn endpoints_of_two_clusters_are_an_error_that_names_both() {
    let setup = Setup::new().await;
    let other = setup.other_cluster().await;
    let (a, b) = (setup.pd.clone(), other.pd_address().to_string());
    for endpoints in [[&*a, &b, &a], [&b, "down:2379", &a]] {
        setup.network.partition("down:2379");
        let error = setup.config().connect(endpoints).await.unwrap_err();
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        let text = error.to_string();
        assert!(
            [&a, &b, "4242"].iter().all(|it| text.contains(it)),
            "{text}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_first_endpoint_is_compared_before_any_write() {
    let setup = Setup::new().await;
    let near = setup.other_cluster().await;
    let link = Link::default().latency(Duration::from_millis(100));
    setup.network.set_link(&setup.pd, link);
    let endpoints = [setup.pd.clone(), near.pd_address().to_string()];
    let error = setup.config().connect_raw(endpoints).await.unwrap_err();
    assert!(error.to_string().contains("different clusters"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_late_response_of_another_cluster_fails_the_calls() {
    let setup = Setup::new().await;
    let other = setup.other_cluster().await;
    let far = other.pd_address().to_string();
    let link = Link::default().latency(Duration::from_millis(200));
    setup.network.set_link(&far, link);
    let raw = setup.config().connect_raw([&*setup.pd, &far]).await;
    sleep(secs(3)).await;
    let error = raw.unwrap().put("k", "v").await.unwrap_err().to_string();
    assert!(error.contains("different clusters"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn connecting_does_not_wait_for_an_endpoint_that_is_down() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(3)).await;
    let member = setup.cluster.pd_endpoints().pop().unwrap();
    let member = member.trim_start_matches("http://");
    setup.network.partition(member);
    setup.network.partition("down:2379");
    for (endpoints, limit_ms) in [
        ([&*setup.pd, member], 100),
        ([member, &setup.pd], 200),
        ([&setup.pd, "down:2379"], 400),
        // The first endpoint could be a slow member of another cluster.
        (["down:2379", &setup.pd], 750),
    ] {
        let began = Instant::now();
        let raw = setup.config().connect_raw(endpoints).await.unwrap();
        let took = began.elapsed();
        assert!(took.as_millis() < limit_ms, "{endpoints:?}: {took:?}");
        sleep(secs(10)).await;
        raw.put("k", "v").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_advice_for_another_server_fits_the_port() {
    let setup = Setup::new().await;
    for (address, advice, wrong) in [
        ("etcd:2379", "may be etcd", "2379 by default"),
        ("store:20160", "2379 by default", "etcd"),
    ] {
        setup.network.alias(address, &setup.store);
        let error = setup.config().connect(address).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains(advice) && !text.contains(wrong), "{text}");
    }
}

/// The address of a server that returns a page for each request over HTTP/2.
fn web_server(network: &Network, status: u16) -> String {
    let mut listener = crate::common::simulated::listen_on(network);
    let address = listener.address().to_string();
    let page = service_fn(move |_| {
        let response = http::Response::builder().status(status);
        let response = response.header("content-type", "text/html");
        std::future::ready(response.body(String::from("<html>It works</html>")))
    });
    tokio::spawn(async move {
        loop {
            let stream = TokioIo::new(listener.accept().await);
            tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(stream, page));
        }
    });
    address
}

#[tokio::test(start_paused = true)]
async fn the_page_of_a_web_server_is_not_read_as_a_message() {
    let network = Network::new();
    for (status, expected) in [
        (404, "is not PD"),
        (200, "text/html"),
        (403, "403; the server may be a web server"),
    ] {
        let address = web_server(&network, status);
        crate::common::simulated::remove_latency(&network, &address);
        let error = config_on(&network).connect(address).await.unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains(expected) && !text.contains("compression"),
            "{text}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn another_server_at_the_address_of_pd_causes_a_temporary_error() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(1)).await;
    setup.advertise(&["pd:2379"]);
    let client = setup.config().connect("pd:2379").await.unwrap();
    let regions = client.with_timeout(secs(5)).regions();
    setup.redirect("pd:2379", &setup.store);
    for error in [
        regions.stores().await.err(),
        regions.locate("k").await.err(),
    ] {
        let error = error.unwrap();
        assert!(error.is_temporary(), "{error}");
        assert!(error.to_string().contains("is not PD"), "{error}");
    }
    setup.redirect("pd:2379", &setup.pd);
    regions.locate("k").await.unwrap();
}

/// Makes a call whose cluster id PD does not check.
async fn unchecked_call(pd: &tikv::Pd, call: &str) -> tikv::Result<()> {
    let put = PutRequest {
        key: "/shop/a".into(),
        ..Default::default()
    };
    let members = HttpRequest::get("/pd/api/v1/members");
    match call {
        "send" => pd.send(put).await.map(drop),
        "put_resource_group" => pd.put_resource_group(ResourceGroup::new("a", 1)).await,
        "resource_groups" => pd.resource_groups().await.map(drop),
        _ => pd.http(members).await.map(drop),
    }
}

#[tokio::test(start_paused = true)]
async fn another_cluster_gets_no_request_that_has_no_cluster_id() {
    for (members, given) in [(1, "pd:2379"), (1, "tunnel:2379"), (3, "pd:2379")] {
        let setup = Setup::with(GrpcCluster::builder().pd_members(members)).await;
        let other = setup.other_cluster().await;
        setup.advertise(&["pd:2379"]);
        setup.network.alias("tunnel:2379", &setup.pd);
        for call in ["send", "put_resource_group", "resource_groups", "http"] {
            let pd = setup.config().connect(given).await.unwrap().pd();
            setup.redirect("pd:2379", other.pd_address());
            sleep(secs(4)).await;
            for _ in 0..2 {
                let error = unchecked_call(&pd, call).await.unwrap_err();
                assert!(matches!(error, Error::ClusterIdMismatch { .. }), "{error}");
            }
            setup.redirect("pd:2379", &setup.pd);
            unchecked_call(&pd, call).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_url_of_another_cluster_does_not_replace_one_that_is_down() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(3)).await;
    let other = setup.other_cluster().await;
    setup.advertise(&["private:2379", "public:2379"]);
    setup.redirect("private:2379", other.pd_address());
    for call in ["send", "put_resource_group", "resource_groups", "http"] {
        let client = setup.config().connect("public:2379").await.unwrap();
        let pd = client.with_timeout(secs(10)).pd();
        setup.network.partition("public:2379");
        sleep(secs(4)).await;
        unchecked_call(&pd, call).await.unwrap_err();
        setup.network.heal("public:2379");
        unchecked_call(&pd, call).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_does_not_begin_at_another_cluster() {
    let setup = Setup::with(GrpcCluster::builder().pd_members(1)).await;
    let other = setup.other_cluster().await;
    setup.advertise(&["pd:2379"]);
    let pd = setup.config().connect("pd:2379").await.unwrap().pd();
    setup.redirect("pd:2379", other.pd_address());
    sleep(secs(4)).await;
    let began = Instant::now();
    let error = match pd.watch_metadata("/a".."/b", Some(1)).await {
        Ok(mut watch) => watch.next().await.unwrap().unwrap_err(),
        Err(error) => error,
    };
    assert!(matches!(error, Error::ClusterIdMismatch { .. }), "{error}");
    assert!(began.elapsed() < secs(1));
}

#[tokio::test(start_paused = true)]
async fn only_writes_over_http_need_the_id_of_the_cluster() {
    let setup = Setup::new().await;
    let client = setup.config().connect(&setup.pd).await.unwrap();
    let pd = client.with_timeout(secs(20)).pd();
    sleep(secs(4)).await;
    let hang = tikv_mock::Failure::Delay(secs(100));
    let cluster = setup.cluster.cluster();
    cluster.on_request(move |it| (it.command == "GetMembers").then(|| hang.clone()));
    let response = pd.http(HttpRequest::get("/pd/api/v1/ping")).await;
    assert_eq!(response.unwrap().status, 200);
    let write = HttpRequest::new("POST", "/pd/api/v1/leader/resign");
    assert!(pd.http(write).await.unwrap_err().is_temporary());
}

#[tokio::test(start_paused = true)]
async fn a_silent_first_endpoint_leaves_time_for_the_rest_of_connecting() {
    let setup = Setup::with(with_shop()).await;
    let link = Link::default().latency(Duration::from_millis(1));
    setup.network.set_link(&setup.pd, link);
    setup.network.partition("down:2379");
    let mut config = setup.config();
    config.keyspace = Some("shop".into());
    config.connect_timeout = secs(1) / 2;
    config.connect(["down:2379", &setup.pd]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_http_read_moves_to_the_new_pd_leader_when_the_old_one_is_silent() {
    for is_paused in [false, true] {
        let setup = Setup::with(GrpcCluster::builder().pd_members(3)).await;
        let client = setup.config().connect(&setup.pd).await.unwrap();
        sleep(secs(4)).await;
        match is_paused {
            true => setup.cluster.pause_pd(0, true),
            false => setup.network.partition(&setup.pd),
        }
        setup.cluster.set_pd_leader(Some(1));
        let pd = client.with_timeout(secs(6)).pd();
        let response = pd.http(HttpRequest::get("/pd/api/v1/members")).await;
        assert_eq!(response.unwrap().status, 200);
    }
}
