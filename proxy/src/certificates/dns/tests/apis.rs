//! A webhook, and a mock of Cloudflare's API that follows its published description.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::servers::{World, ZONES};
use crate::socket::memory;

pub(super) const ADDRESS: &str = "192.0.2.80:80";

pub(super) fn start(world: &Arc<Mutex<World>>) {
    let mut listener = memory::listen(ADDRESS.parse().unwrap());
    let world = Arc::clone(world);

    tokio::spawn(async move {
        while let Some(pipe) = listener.recv().await {
            let world = Arc::clone(&world);
            let service = service_fn(move |request| respond(Arc::clone(&world), request));
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(pipe), service));
        }
    });
}

async fn respond(world: Arc<Mutex<World>>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap_or_default();
    assert_eq!(header(&head, "content-type"), "application/json");
    assert_eq!(head.method == Method::POST, head.headers.contains_key("content-length"));

    world.lock().api_calls.push(head.uri.path().to_owned());
    let failure = world.lock().http_failure;
    let result = match (failure, head.uri.path().strip_prefix("/client/v4/")) {
        (Some(status), _) => Err(status),
        (None, Some(path)) => cloudflare(&mut world.lock(), &head, path, &body),
        (None, None) => webhook(&mut world.lock(), &head, body),
    };
    if head.method == Method::POST && world.lock().loses_responses {
        std::future::pending::<()>().await;
    }

    // Unlike the real servers, this one echoes credentials.
    let error =
        json!({ "code": 10000, "message": format!("Authentication error: {}", header(&head, "authorization")) });
    let (status, body) = match result {
        Ok(result) if head.method == Method::DELETE => (StatusCode::OK, json!({ "result": result })),
        Ok(result) => (StatusCode::OK, json!({ "success": true, "errors": [], "messages": [], "result": result })),
        Err(status) => (status, json!({ "success": false, "errors": [error], "messages": [], "result": null })),
    };
    Ok(Response::builder().status(status).body(body.to_string().into()).unwrap())
}

/// A zone's id is its name, and a record's is its value.
fn cloudflare(world: &mut World, head: &Parts, path: &str, body: &Value) -> Result<Value, StatusCode> {
    let token = if path == "zones" { "Bearer s3cret-zones" } else { "Bearer s3cret-records" };
    let has_key = header(head, "x-auth-email") == "me@example.test" && header(head, "x-auth-key") == "s3cret-global";
    if !has_key && header(head, "authorization") != token {
        return Err(StatusCode::FORBIDDEN);
    }

    let query: BTreeMap<_, _> = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).collect();
    match (head.method.as_str(), &path.split('/').collect::<Vec<_>>()[..]) {
        ("GET", ["zones"]) => {
            let zones = ZONES.into_iter().filter(|zone| *zone == query["name"]);
            Ok(zones.map(|zone| json!({ "id": zone, "name": zone, "status": "active" })).collect())
        }
        ("GET", ["zones", _, "dns_records"]) => {
            let texts = world.texts.iter().filter(|text| text.name == query["name"] && query["type"] == "TXT");
            Ok(texts.map(|text| json!({ "id": text.value, "content": format!("\"{}\"", text.value) })).collect())
        }
        ("POST", ["zones", zone, "dns_records"]) => {
            let name = body["name"].as_str().unwrap();
            let value: String = serde_json::from_str(body["content"].as_str().unwrap()).expect("content has quotes");
            assert!(name.ends_with(zone) && body["type"] == "TXT" && body["ttl"].as_u64() >= Some(60));
            if world.texts.iter().any(|text| text.name == name && text.value == value) {
                return Err(StatusCode::BAD_REQUEST);
            }

            world.add(name, &value);
            Ok(json!({ "id": value }))
        }
        ("DELETE", ["zones", _, "dns_records", id]) => {
            world.texts.retain(|text| text.value != *id);
            Ok(json!({ "id": id }))
        }
        _ => Err(StatusCode::NOT_FOUND),
    }
}

fn webhook(world: &mut World, head: &Parts, body: Value) -> Result<Value, StatusCode> {
    // me:s3cret
    if header(head, "authorization") != "Basic bWU6czNjcmV0" {
        return Err(StatusCode::UNAUTHORIZED);
    }

    if let Some((fqdn, value)) = body["fqdn"].as_str().zip(body["value"].as_str()) {
        let name = fqdn.strip_suffix('.').unwrap();
        match head.uri.path() {
            "/hook/present" => world.add(name, value),
            "/hook/cleanup" => world.remove(name, value),
            _ => return Err(StatusCode::NOT_FOUND),
        }
    }
    world.webhook_calls.push((head.uri.to_string(), body));
    Ok(Value::Null)
}

fn header<'a>(head: &'a Parts, name: &str) -> &'a str {
    head.headers.get(name).map_or("", |value| value.to_str().unwrap())
}
