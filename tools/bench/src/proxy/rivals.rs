//! The other proxies, each with one thread, a pool of connections and no access log.

use anyhow::Result;
use overlay_netns_harness::packages::conda_program;
use overlay_netns_harness::tools;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;

pub(super) const NAMES: [&str; 5] = ["nginx", "haproxy", "envoy", "traefik", "caddy"];

/// What a proxy is set up with. Its directory has `site.crt`, `site.key` and both in `site.pem`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setup<'a> {
    pub(super) directory: &'a Path,
    /// Its ports for HTTP and HTTPS on loopback.
    pub(super) ports: [u16; 2],
    pub(super) backend: SocketAddr,
}

/// Writes the configuration of a proxy, and returns its command.
pub(super) fn command(name: &str, setup: Setup<'_>) -> Result<Vec<String>> {
    let Setup { directory, ports: [http, https], backend } = setup;
    let (line, file, text) = match name {
        "nginx" => {
            let text = format!(
                "upstream pool {{ server {backend}; keepalive 256; keepalive_requests 100000000; }}
                 server {{ listen 127.0.0.1:{http}; listen 127.0.0.1:{https} ssl http2;
                    ssl_protocols TLSv1.3; ssl_certificate site.crt; ssl_certificate_key site.key;
                    location / {{ proxy_pass http://pool; proxy_http_version 1.1; proxy_max_temp_file_size 0;
                        proxy_set_header Connection ''; proxy_set_header Host $host;
                        proxy_set_header X-Forwarded-For $remote_addr; }} }}"
            );
            return nginx(directory, name, &text);
        }
        "haproxy" => {
            let text = format!(
                "global\n nbthread 1\n maxconn 3000\ndefaults\n mode http\n timeout connect 5s\n timeout client 75s\n\
                 timeout server 60s\n option forwardfor\n http-reuse always\nlisten proxy\n bind 127.0.0.1:{http}\n\
                 bind 127.0.0.1:{https} ssl crt site.pem alpn h2,http/1.1\n server one {backend}\n"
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
                conda_program("traefik", "3.7.1")?.display()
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
            (format!("{} run --config Caddyfile", conda_program("caddy", "2.11.2")?.display()), "Caddyfile", text)
        }
    };
    std::fs::write(directory.join(file), text)?;
    Ok(line.split_whitespace().map(str::to_owned).collect())
}

/// The same for an nginx with these lines in its block `http`.
pub(super) fn nginx(directory: &Path, name: &str, lines: &str) -> Result<Vec<String>> {
    let file = directory.join(format!("{name}.conf"));
    let text = format!(
        "daemon off; master_process off; pid {name}.pid; error_log stderr; events {{ worker_connections 8192; }}
         http {{ access_log off; keepalive_requests 100000000; keepalive_timeout 600; {lines} }}"
    );
    std::fs::write(&file, text)?;
    Ok(["nginx", "-e", "stderr", "-p", ".", "-c", &file.display().to_string()].map(str::to_owned).into())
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
