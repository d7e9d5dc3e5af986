//! The other proxies, each with one thread, a pool of connections and no access log.

use anyhow::Result;
use overlay_netns_harness::tools;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;

use super::backend::{JSON_PATH, UPLOAD_PATH};
use crate::servers::nginx;

pub(super) const NAMES: [&str; 5] = ["nginx", "haproxy", "envoy", "traefik", "caddy"];
/// Only these are set up for uploads and compression.
pub(super) const FOR_WORKLOADS: [&str; 2] = ["nginx", "haproxy"];

/// What a proxy is set up with. Its directory has `site.crt`, `site.key` and both in `site.pem`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setup<'a> {
    pub(super) directory: &'a Path,
    /// Its ports for HTTP and HTTPS on loopback.
    pub(super) ports: [u16; 2],
    pub(super) backend: SocketAddr,
    /// The backend for uploads.
    pub(super) sink: SocketAddr,
}

/// Writes the configuration of a proxy, and returns its command.
pub(super) fn command(name: &str, setup: Setup<'_>) -> Result<Vec<String>> {
    let Setup { directory, ports: [http, https], backend, sink } = setup;
    let (line, file, text) = match name {
        "nginx" => {
            let text = format!(
                "upstream pool {{ server {backend}; keepalive 256; keepalive_requests 100000000; }}
                 upstream sink {{ server {sink}; keepalive 256; keepalive_requests 100000000; }}
                 server {{ listen 127.0.0.1:{http}; listen 127.0.0.1:{https} ssl http2;
                    ssl_protocols TLSv1.3; ssl_certificate site.crt; ssl_certificate_key site.key;
                    proxy_http_version 1.1; proxy_set_header Connection ''; proxy_set_header Host $host;
                    proxy_set_header X-Forwarded-For $remote_addr;
                    proxy_max_temp_file_size 0; proxy_buffers 8 16k;
                    location / {{ proxy_pass http://pool; }}
                    location {JSON_PATH} {{ proxy_pass http://pool; gzip on; gzip_types application/json; }}
                    location {UPLOAD_PATH} {{ proxy_pass http://sink; proxy_request_buffering off; }} }}"
            );
            return nginx(directory, name, &text);
        }
        "haproxy" => {
            let text = format!(
                "global\n nbthread 1\n maxconn 3000\ndefaults\n mode http\n timeout connect 5s\n timeout client 75s\n\
                 timeout server 60s\n option forwardfor\n http-reuse always\nlisten proxy\n bind 127.0.0.1:{http}\n\
                 bind 127.0.0.1:{https} ssl crt site.pem alpn h2,http/1.1\n server one {backend}\n\
                 use_backend json if {{ path {JSON_PATH} }}\n use_backend sink if {{ path {UPLOAD_PATH} }}\n\
                 backend json\n compression algo gzip\n server one {backend}\nbackend sink\n server one {sink}\n"
            );
            ("haproxy -db -f haproxy.cfg".to_owned(), "haproxy.cfg", text)
        }
        "envoy" => {
            let line =
                format!("{} --concurrency 1 --disable-hot-restart -l error -c envoy.json", tools::envoy()?.display());
            (line, "envoy.json", envoy(setup).to_string())
        }
        "traefik" => {
            let line = format!(
                "{} --global.checknewversion=false --global.sendanonymoususage=false --providers.file.filename=routes.yml \
                 --entrypoints.a.address=127.0.0.1:{http} --entrypoints.b.address=127.0.0.1:{https}",
                tools::traefik()?.display()
            );
            let routers = json!({
                "a": { "rule": "PathPrefix(`/`)", "service": "pool", "entryPoints": ["a"] },
                "b": { "rule": "PathPrefix(`/`)", "service": "pool", "entryPoints": ["b"], "tls": {} },
            });
            let services =
                json!({ "pool": { "loadBalancer": { "servers": [{ "url": format!("http://{backend}") }] } } });
            let stores =
                json!({ "default": { "defaultCertificate": { "certFile": "site.crt", "keyFile": "site.key" } } });
            (
                line,
                "routes.yml",
                json!({ "http": { "routers": routers, "services": services }, "tls": { "stores": stores } })
                    .to_string(),
            )
        }
        _ => {
            let forward =
                format!("reverse_proxy {backend} {{\ntransport http {{\nkeepalive_idle_conns_per_host 256\n}}\n}}");
            let text = format!(
                "{{\nadmin off\nauto_https off\ndefault_bind 127.0.0.1\nservers {{\nprotocols h1 h2\n}}\n}}\n\
                 http://:{http} {{\n{forward}\n}}\nhttps://:{https} {{\ntls site.crt site.key\n{forward}\n}}\n"
            );
            (format!("{} run --config Caddyfile", tools::caddy()?.display()), "Caddyfile", text)
        }
    };
    std::fs::write(directory.join(file), text)?;
    Ok(line.split_whitespace().map(str::to_owned).collect())
}

fn envoy(Setup { ports: [http, https], backend, .. }: Setup<'_>) -> Value {
    let typed = |kind: &str, mut fields: Value| {
        fields["@type"] = format!("type.googleapis.com/envoy.extensions.{kind}").into();
        json!({ "name": kind, "typed_config": fields })
    };
    let at = |address: String, port: u16| json!({ "socket_address": { "address": address, "port_value": port } });
    let routes = json!([{ "match": { "prefix": "/" }, "route": { "cluster": "pool" } }]);
    let manager = json!({
        "stat_prefix": "in", "use_remote_address": true, "generate_request_id": false,
        "route_config": { "virtual_hosts": [{ "name": "all", "domains": ["*"], "routes": routes }] },
        "http_filters": [typed("filters.http.router.v3.Router", json!({}))],
    });
    let filters = [typed("filters.network.http_connection_manager.v3.HttpConnectionManager", manager)];
    let pair = json!({ "certificate_chain": { "filename": "site.crt" }, "private_key": { "filename": "site.key" } });
    let context = json!({ "common_tls_context": { "alpn_protocols": ["h2", "http/1.1"], "tls_certificates": [pair] } });
    let tls = typed("transport_sockets.tls.v3.DownstreamTlsContext", context);
    let listeners = json!([
        { "address": at("127.0.0.1".into(), http), "filter_chains": [{ "filters": filters }] },
        { "address": at("127.0.0.1".into(), https), "filter_chains": [{ "filters": filters, "transport_socket": tls }] },
    ]);
    let endpoints =
        json!([{ "lb_endpoints": [{ "endpoint": { "address": at(backend.ip().to_string(), backend.port()) } }] }]);
    let pool = json!({ "name": "pool", "load_assignment": { "cluster_name": "pool", "endpoints": endpoints } });
    json!({ "static_resources": { "listeners": listeners, "clusters": [pool] } })
}
