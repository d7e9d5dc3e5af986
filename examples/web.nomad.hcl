# A web server on two hosts, with overlay addresses and the service `web`. See docs/guide/containers.md.
job "web" {
  group "web" {
    count = 2

    constraint {
      distinct_hosts = true
    }

    network {
      mode = "cni/overlay"
    }

    # Nomad registers it with overlayd, which it takes for Consul.
    service {
      name         = "web"
      port         = 8080
      address_mode = "alloc"
    }

    task "serve" {
      driver = "raw_exec"

      config {
        command = "/bin/busybox"
        args    = ["httpd", "-f", "-p", "8080", "-h", "local"]
      }

      template {
        data        = "hello from {{ env \"node.unique.name\" }}"
        destination = "local/index.html"
      }
    }
  }
}
