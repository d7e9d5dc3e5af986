//! Real servers with their own clients, called directly, through a site with HTTPS, and through the mesh.
//!
//! Each test starts servers, whose files are in `apps/servers`, and runs a `unittest` module of `apps/clients` against them.
//! The direct calls are the control: a check that fails there too says nothing about the proxy.

mod cluster;
mod way;

use anyhow::Result;
use overlay_netns_harness::tools;
use overlay_tests::tool;

use self::cluster::Cluster;
use self::way::Way;

/// Admits the user `ann` with the password `secret`.
const BASIC_AUTH: &str = "basic_auth = 'ann:$2y$04$4jfIPNFTgUKlatXGfrL6Ae74Y1GQJuETWP7H12VqFjDz5WOEUZIr2'";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn boto3_reads_back_every_object_from_minio() -> Result<()> {
    let Some(minio) = tool(tools::minio) else { return Ok(()) };
    let Some(python) = tool(tools::boto3) else { return Ok(()) };
    let Some(mut cluster) = Cluster::start("as")? else { return Ok(()) };

    cluster.serve(9000, "sh", &["minio.sh", &minio.to_string_lossy()])?;
    cluster.publish("s3", 9000, "")?;

    cluster.check(&python, "test_s3", &Way::ALL)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn skopeo_pulls_the_image_that_it_has_pushed() -> Result<()> {
    let Some(python) = tool(tools::requests) else { return Ok(()) };
    let Some(mut cluster) = Cluster::start("ar")? else { return Ok(()) };

    cluster.serve(5000, "docker-registry", &["serve", "registry.yml"])?;
    cluster.publish("registry", 5000, "")?;

    cluster.check(&python, "test_registry", &Way::ALL)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn webdav_clients_edit_files_on_apache() -> Result<()> {
    let Some(python) = tool(tools::requests) else { return Ok(()) };
    let Some(mut cluster) = Cluster::start("aw")? else { return Ok(()) };

    cluster.serve(8080, "sh", &["apache.sh"])?;
    cluster.publish("dav", 8080, "")?;
    cluster.publish("compressed", 8080, "compress = true")?;
    cluster.publish_with_login("private", 8080, BASIC_AUTH)?;

    cluster.check(&python, "test_webdav", &Way::ALL)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn git_clones_the_commit_that_it_has_pushed() -> Result<()> {
    let Some(python) = tool(tools::requests) else { return Ok(()) };
    let Some(mut cluster) = Cluster::start("ai")? else { return Ok(()) };

    cluster.serve(8080, "sh", &["apache.sh"])?;
    cluster.publish("git", 8080, "")?;
    cluster.publish_with_login("private", 8080, BASIC_AUTH)?;

    cluster.check(&python, "test_git", &Way::ALL)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn gunicorn_gets_every_request_as_it_was_sent() -> Result<()> {
    let Some(gunicorn) = tool(tools::gunicorn) else { return Ok(()) };
    let Some(python) = tool(tools::requests) else { return Ok(()) };
    let Some(mut cluster) = Cluster::start("au")? else { return Ok(()) };

    cluster.serve(8000, &gunicorn, &["--bind=:8000", "echo:application"])?;
    cluster.publish("echo", 8000, "")?;

    cluster.check(&python, "test_gunicorn", &Way::ALL)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn grpc_streams_stay_open_and_keep_their_status() -> Result<()> {
    let Some(python) = tool(tools::grpc) else { return Ok(()) };
    let Some(mut cluster) = Cluster::start("ag")? else { return Ok(()) };

    cluster.serve(9000, &python, &["store.py", "--port=9000"])?;
    cluster.publish("store", 9000, "protocol = 'grpc'")?;

    cluster.serve(9001, &python, &["store.py", "--port=9001", "--max-streams=10"])?;
    cluster.publish("narrow", 9001, "protocol = 'grpc'")?;

    cluster.check(&python, "test_grpc", &Way::ALL)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn early_and_unusual_responses_reach_curl_and_requests() -> Result<()> {
    let Some(python) = tool(tools::requests) else { return Ok(()) };
    let Some(mut cluster) = Cluster::start("an")? else { return Ok(()) };

    // Without this key, the mesh would pass HTTP/2 on to a port that does not speak it.
    let http1 = "protocol = 'http1'";
    cluster.serve(8080, "nginx", &["-e", "stderr", "-p", ".", "-c", "nginx.conf"])?;
    cluster.publish("nginx", 8080, http1)?;
    cluster.publish_with_login("private", 8080, BASIC_AUTH)?;
    cluster.publish("limited", 8080, &format!("{http1}\nmax_body = '1MB'"))?;

    cluster.check(&python, "test_responses", &Way::ALL)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn oauth2_proxy_returns_to_the_deep_link_after_a_login() -> Result<()> {
    let Some(oauth2_proxy) = tool(tools::oauth2_proxy) else { return Ok(()) };
    let Some(gunicorn) = tool(tools::gunicorn) else { return Ok(()) };
    let Some(python) = tool(tools::requests) else { return Ok(()) };
    let Some(mut cluster) = Cluster::start("ao")? else { return Ok(()) };

    cluster.serve(8001, &gunicorn, &["--bind=:8001", "provider:application"])?;
    cluster.publish("provider", 8001, "")?;

    cluster.serve(4180, &oauth2_proxy, &["--config=oauth2-proxy.toml"])?;
    cluster.publish("oauth2-proxy", 4180, "")?;

    let rules = "
        [[rule]]
        path = '/admin'
        forward_auth.to = 'oauth2-proxy'
        forward_auth.path = '/oauth2/auth'
        forward_auth.copy = ['x-auth-request-email']
        forward_auth.sign_in = '/oauth2/start?rd='

        [[rule]]
        path = '/oauth2'
        to = 'oauth2-proxy'";
    cluster.serve(8000, &gunicorn, &["--bind=:8000", "echo:application"])?;
    cluster.publish_with_login("shop", 8000, rules)?;

    cluster.check(&python, "test_login", &[Way::Site])
}
