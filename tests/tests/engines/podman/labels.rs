//! Labels for the policy and for services.

use super::*;

/// Starts a pod from a manifest, with one container, `NAME-box`.
fn play(host: &Host, name: &str, labels: &str, command: &str) {
    let container = format!("{{ name: box, image: localhost/box, command: [{command}] }}");
    host.sh(&format!(
        "podman kube play --network front - <<END
apiVersion: v1
kind: Pod
metadata: {{ name: {name}, labels: {{ {labels} }} }}
spec: {{ restartPolicy: Never, containers: [{container}] }}
END"
    ));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_decide_from_the_first_packet_and_those_of_the_image_do_not_count() {
    let Some(hosts) = start("pmlabel", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    h1.sh("printf 'default deny\nallow tcp/80 from role=web to role=db\nallow tcp/80 from role=app to role=db\n' >/tmp/policy
           overlayctl policy apply /tmp/policy || [ $? = 10 ]");
    // The command exits with 10 if a host has not answered in time.
    for host in [h1, h2] {
        let revision = || host.json("overlayctl --json policy status")["in_force"].as_u64().filter(|it| *it > 0);
        wait_for("the policy to be active", LIMIT, revision).unwrap();
    }
    h2.run("db", "--network front --label role=db");
    let db = &h2.addresses("db", "front")[0];
    h1.sh("podman network create --driver overlayd --opt network=front --opt overlay.label.role=app apps
           podman pod create --network front --label role=app pod1; echo open | podman secret create word -");
    h1.until(&format!("podman run --rm --network front --label role=app box fetch {db} 3"));
    for (options, passes) in [
        ("--network front --label role=app", true),
        ("--network front:overlay.label.role=web", true),
        ("--network apps", true),
        ("--pod pod1", true),
        ("--network apps --label role=other", false),
        // podman tells the labels of such a container only after its start.
        ("--network front --secret word,type=env --label role=app", true),
        ("--network front --secret word,type=env", false),
        // The image says role=web.
        ("--network front --label role=web", true),
        ("--network front", false),
    ] {
        let fetch = format!("podman run --rm {options} box fetch {db}");
        match passes {
            true => drop(h1.sh(&fetch)),
            false => hosts.assert_dropped(h1, &format!("{fetch} 3")),
        }
    }
    // A pod from a manifest tells its labels only when it runs; its first packet waits for them.
    for (role, seconds, end) in [("app", 30, "0"), ("other", 3, "143")] {
        play(h1, role, &format!("role: {role}"), &format!("fetch, {db}, '{seconds}'"));
        assert_eq!(h1.sh(&format!("podman wait {role}-box")), end);
    }
    let elsewhere = "--root /var/lib/containers/other --runroot /run/other --tmpdir /run/other/tmp";
    h1.refused(
        &format!("podman run {elsewhere} --rm --network front --rootfs /tmp/box true"),
        "before podman's command",
    );
    let said = h1.sh("podman run --rm --network front --label 'note=a b' box true 2>&1");
    assert!(said.contains("cannot name these labels: note"), "{said}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_of_containers_in_a_pod_count_for_the_pod() {
    let Some(hosts) = start("pmpod", 1) else { return };
    let h1 = &hosts.machines[0];
    h1.sh("podman pod create --network front --label tier=1 pod1
           podman run -d --pod pod1 --label role=billing box sleep 600");
    h1.until("overlayctl endpoint list | grep role=billing | grep tier=1");
    h1.sh("podman run -d --pod pod1 --label overlay.service.name=shop --label overlay.service.port=80 box serve");
    h1.until("overlayctl instance list | grep shop");
    h1.sh("podman pod rm -f -t 0 pod1");
    h1.until("! pgrep -f '[a]wait-labels'");
    h1.is_clean();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_make_instances_of_a_service_that_end_with_their_container() {
    let Some(hosts) = start("pmsvc", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    let labels = "--label overlay.service.name=shop --label overlay.service.port=80";
    h1.run("one", &format!("--network front {labels}"));
    h2.run("client", "--network front");
    assert_eq!(h2.answers("client", "shop.svc.overlay.internal"), "one");
    play(h1, "two", "overlay.service.name: shop, overlay.service.port: '80'", "serve");
    h1.sh("podman rm -f one");
    h2.until("podman exec client fetch shop.svc.overlay.internal 3 | grep '^two '");
    h1.sh("podman pod rm -f two");
    h2.until("! overlayctl instance list | grep shop");
    h1.refused("podman run --rm --network front --label overlay.service.port=80 box true", "name is missing");
    h1.is_clean();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn label_puts_a_service_into_the_mesh_and_systemd_starts_its_proxies() {
    let Some(hosts) = start("pmmesh", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    let labels = "--label overlay.service.name=shop --label overlay.service.port=80 --label overlay.service.http=true";
    h1.run("one", &format!("--network front {labels}"));
    h2.run("client", "--network front --label role=web");
    h1.sh("echo 'allow tcp/80 from role=web to service:shop http GET /cgi-bin/page' >/tmp/policy
           overlayctl policy apply /tmp/policy || [ $? = 10 ]");
    let get = |path| format!("podman exec client timeout 5 wget -SO- http://shop.svc.overlay.internal{path} 2>&1");
    h2.until(&format!("{} | grep ' 403 '", get("/admin")));
    let (page, client) = (h2.until(&get("/cgi-bin/page")), &hosts.machines[1].addresses("client", "front"));
    assert!(client.iter().any(|address| page.contains(address)), "{page}");
    for host in [h1, h2] {
        host.until("systemctl is-active overlay-mesh && overlayctl mesh status | grep shop");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn one_label_implies_the_service_and_its_port() {
    let Some(hosts) = start("pmone", 1) else { return };
    let h1 = &hosts.machines[0];
    h1.sh("tar -C /tmp/box -c . | podman import -q -c 'CMD [\"serve\"]' -c 'EXPOSE 80' - exposing
           echo open | podman secret create word -
           podman pod create --infra=false --share= pod_blog
           podman pod create --network front shared
           podman run -d --pod shared --expose 5432 box sleep 600");
    // The options of podman-compose 1.3.
    let compose = "--network front --pod pod_blog --label com.docker.compose.project=blog \
                   --label com.docker.compose.service=web --label com.docker.compose.container-number=1";
    for (site, options, service) in [
        ("image", "--network front --expose 53/udp exposing", "image-test"),
        ("published", "--network front -p 8099:80 box", "published-test"),
        ("late", "--network front --secret word,type=env exposing", "late-test"),
        ("member", "--pod shared exposing", "member-test"),
        ("blog", &format!("{compose} --name blog_web_1 --expose 80 box"), "blog-web"),
    ] {
        h1.sh(&format!("podman run -d --label overlay.service.host={site}.test {options}"));
        h1.until(&format!("overlayctl instance list | grep {service} | grep ':80 '"));
    }

    let run = "podman run --rm --label overlay.service.host=blog.test";
    h1.sh(&format!("{run} {compose} --name blog_web_tmp4711 box true"));
    h1.refused(&format!("{run} --network front box true"), "no TCP port, so add the label overlay.service.port=");
    h1.refused(&format!("{run} --network front --expose 443 exposing true"), "(80, 443)");
    h1.sh("podman pod rm -af -t 0; podman rm -af -t 0");
    h1.is_clean();
    h1.until("! overlayctl status | grep -i claim");
}
