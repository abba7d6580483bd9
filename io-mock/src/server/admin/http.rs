//! The admin commands over HTTP: `POST /COMMAND` with the arguments as a JSON object. `GET /`
//! returns the status of the cluster.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use serde_json::{Map, Value, json};
use tonic::body::Body;

use super::command::{AdminCommand, AdminError};
use crate::server::GrpcCluster;
use crate::server::cluster::{Server, Shared};
use crate::server::listener::{Service, Transport};
use crate::server::state::lock;

/// Longer requests are rejected.
const REQUEST_LEN_MAX: usize = 16 << 20;

/// Executes the commands of HTTP requests.
#[derive(Debug)]
struct AdminServer {
    cluster: Weak<Shared>,
}

impl Service for AdminServer {
    async fn call(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let name = head.uri.path().trim_matches('/').to_owned();
        let command = match (head.method, name.as_str()) {
            (Method::GET, "") => Ok(AdminCommand::Status {}),
            (Method::POST, name) => match Limited::new(body, REQUEST_LEN_MAX).collect().await {
                Ok(body) => command(name, &body.to_bytes()),
                Err(error) => Err(error.to_string()),
            },
            _ => {
                let error = "use GET / for the status, and POST /COMMAND for a command";
                return answer(StatusCode::METHOD_NOT_ALLOWED, &json!({ "error": error }));
            }
        };
        let command = match command {
            Ok(command) => command,
            Err(error) => return answer(StatusCode::BAD_REQUEST, &json!({ "error": error })),
        };
        // The command must finish even if the client disconnects.
        let Some(cluster) = GrpcCluster::upgrade(&self.cluster) else {
            let error = json!({ "error": "the cluster has been stopped" });
            return answer(StatusCode::SERVICE_UNAVAILABLE, &error);
        };
        let doing = tokio::spawn(async move { cluster.execute(command).await });
        match doing.await {
            Ok(Ok(outcome)) => answer(StatusCode::OK, &json!(outcome)),
            Ok(Err(refused)) => answer(status(&refused), &json!({ "error": refused.to_string() })),
            Err(error) => {
                let error = json!({ "error": error.to_string() });
                answer(StatusCode::INTERNAL_SERVER_ERROR, &error)
            }
        }
    }
}

impl GrpcCluster {
    /// Serves the [admin commands](crate::server::admin) over HTTP and returns the address. Port 0
    /// means a free port. An endpoint that was opened before is closed.
    ///
    /// # Errors
    ///
    /// The port can't be bound.
    pub async fn serve_admin(&self, address: SocketAddr) -> io::Result<SocketAddr> {
        // The cluster owns this server, so the server must not own the cluster.
        let service = AdminServer {
            cluster: Arc::downgrade(&self.shared),
        };
        let (server, socket) = Server::bind(address, Transport::default(), service)?;
        let address = server.address();
        server.serve(socket);
        *lock(&self.shared.admin) = Some(server.listener);
        Ok(address)
    }
}

/// Parses a command. An empty body means no arguments.
fn command(name: &str, arguments: &[u8]) -> Result<AdminCommand, String> {
    let arguments = match arguments.trim_ascii() {
        [] => Value::Object(Map::new()),
        some => serde_json::from_slice(some).map_err(|error| error.to_string())?,
    };
    let command = Value::Object(Map::from_iter([(name.to_owned(), arguments)]));
    serde_json::from_value(command).map_err(|error| error.to_string())
}

fn status(refused: &AdminError) -> StatusCode {
    match refused {
        AdminError::NoStore(_) | AdminError::NoRegion(_) | AdminError::NoMember(_) => {
            StatusCode::NOT_FOUND
        }
        AdminError::NoKey(_) | AdminError::NoVersion(_) => StatusCode::BAD_REQUEST,
        AdminError::NotPossible(_) => StatusCode::CONFLICT,
        AdminError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn answer(status: StatusCode, value: &Value) -> Response<Body> {
    let text = format!("{value:#}\n");
    let mut response = Response::new(Body::new(Full::new(Bytes::from(text))));
    *response.status_mut() = status;
    let json = http::HeaderValue::from_static("application/json");
    response
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, json);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_parsed_with_their_arguments() {
        let pause = AdminCommand::Pause { store: 1 };
        assert_eq!(command("pause", br#"{"store": 1}"#), Ok(pause));
        assert_eq!(command("status", b""), Ok(AdminCommand::Status {}));
        let split = AdminCommand::Split {
            keys: vec!["g".into(), crate::server::admin::JsonKey::of(b"\0")],
            raw: false,
        };
        let text = br#"{"keys": ["g", {"hex": "00"}]}"#;
        assert_eq!(command("split", text), Ok(split));
        for (name, arguments) in [
            ("stop", "{}"),
            ("stop", r#"{"store": 1, "more": 2}"#),
            ("stop", r#"{"store": "one"}"#),
            ("stop", "{"),
            ("dance", ""),
        ] {
            assert!(
                command(name, arguments.as_bytes()).is_err(),
                "{name} {arguments}"
            );
        }
    }
}
