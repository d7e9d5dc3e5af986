# The first host creates the cluster and admits the others. Each host is a member under its name in this file.
overlay:
  hosts:
    h1:
      ansible_host: 192.0.2.1
    h2:
      ansible_host: 192.0.2.2
    h3:
      ansible_host: 192.0.2.3
  vars:
    overlay_cluster: prod
    # No host may have a network inside the pool. It cannot be changed later.
    overlay_pool: 10.42.0.0/16,fd42::/48
    # What `cargo lab dist --static` writes, on the machine that runs Ansible.
    overlay_tarball: overlayd-0.7.0-{{ ansible_facts.architecture }}.tar.gz
