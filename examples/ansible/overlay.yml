# Installs overlayd, creates a cluster on the first host and joins the others:
#
#   ansible-playbook -i inventory.yml overlay.yml
#
# A second run changes nothing. Run it again after you add hosts to the inventory, or with a newer tarball to upgrade.
# UDP port 51821 must be open between the hosts.

- name: Install overlayd
  hosts: overlay
  become: true
  # One host at a time, so that a release that fails to take over stops the run at the first.
  serial: 1
  vars:
    copied: /var/cache/overlayd.tar.gz
  tasks:
    - name: Install nft and ip
      ansible.builtin.package:
        name:
          - nftables
          - "{{ 'iproute' if ansible_facts.os_family == 'RedHat' else 'iproute2' }}"

    - name: Copy the tarball
      ansible.builtin.copy:
        src: "{{ overlay_tarball }}"
        dest: "{{ copied }}"
        mode: "0644"
      register: tarball

    - name: Look for the daemon
      ansible.builtin.stat:
        path: /usr/local/bin/overlayd
        get_checksum: false
      register: daemon

    # A failure removes the copy, so that the next run tries again.
    - name: Run the installer
      ansible.builtin.shell: |
        work=$(mktemp -d) || exit
        trap 'rm -rf "$work"' EXIT
        tar -xzf {{ copied }} -C "$work" --strip-components=1 && sh "$work/install" || { rm {{ copied }}; exit 1; }
      when: tarball is changed or not daemon.stat.exists

    - name: Start the daemon
      ansible.builtin.service:
        name: overlayd
        state: started
        enabled: true

- name: Form the cluster
  hosts: overlay
  become: true
  gather_facts: false
  vars:
    overlayctl: /usr/local/bin/overlayctl
    founder: "{{ groups.overlay | first }}"
    # The exit code of `status` on a host that is in no cluster.
    not_member: 8
  tasks:
    - name: Ask whether the host is a member
      ansible.builtin.command: "{{ overlayctl }} status"
      register: membership
      until: membership.rc in [0, not_member]
      retries: 10
      delay: 1
      changed_when: false
      failed_when: membership.rc not in [0, not_member]

    - name: Create the cluster
      when: inventory_hostname == founder and membership.rc == not_member
      block:
        - name: Make sure that there is no cluster yet
          ansible.builtin.assert:
            that: answers | length == groups.overlay | length and answers | unique == [not_member]
            fail_msg: >-
              {{ founder }} is in no cluster, and another host is a member or was not asked.
              Put a host that has the cluster's authority first in the inventory, or run the playbook on all hosts.
          vars:
            answers: >-
              {{ groups.overlay | map('extract', hostvars) | selectattr('membership', 'defined')
                 | map(attribute='membership.rc') | list }}

        - name: Run init
          ansible.builtin.command:
            argv: ["{{ overlayctl }}", init, "{{ overlay_cluster }}", --pool, "{{ overlay_pool }}",
                   --name, "{{ inventory_hostname_short }}"]

    - name: Join the cluster
      when: inventory_hostname != founder and membership.rc == not_member
      block:
        - name: Make a token for this host alone
          ansible.builtin.command: "{{ overlayctl }} --json invite --ttl 10m --name {{ inventory_hostname_short }}"
          delegate_to: "{{ founder }}"
          register: invitation
          no_log: true

        - name: Run join
          ansible.builtin.command:
            cmd: "{{ overlayctl }} join --timeout 60s --name {{ inventory_hostname_short }} -"
            stdin: "{{ (invitation.stdout | from_json).token }}"
          register: joined
          failed_when: false
          no_log: true

        # The task above hides its output along with the token.
        - name: Report a failed join
          ansible.builtin.fail:
            msg: "{{ joined.stderr }}"
          when: joined.rc != 0
