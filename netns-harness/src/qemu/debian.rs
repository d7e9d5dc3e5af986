//! A whole Debian 13 system for a guest of either architecture: its kernel, systemd, udev, cgroup v2, AppArmor and Docker.
//!
//! The packages are only unpacked, because their scripts would have to be emulated. [`CONFIGURE`] does the little that these
//! packages need. A guest's changes to the disk last until qemu ends.

use anyhow::Result;
use overlay_packaging::debian::{Origin, unpack};
use overlay_packaging::platform::Architecture;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{GUEST_V4, NETWORK_CARD, install_emulator};
use crate::cache;
use crate::command::run;

const SUITE: &str = "trixie";
/// The packages, besides the kernel.
const PACKAGES: &str = "?essential systemd systemd-sysv dbus udev kmod apparmor busybox-static mawk procps netbase \
                        ca-certificates nftables iptables iproute2 iputils-ping curl docker.io docker-cli";

/// Kernel options that make emulation several times faster. Page table isolation flushes qemu's TLB at each system call, and
/// random addresses make it translate each program again whenever that starts. On arm64, KASLR would keep the isolation on.
const FOR_EMULATION: &str = "mitigations=off nokaslr norandmaps";

/// Stands in for the packages' scripts. It runs in their root.
const CONFIGURE: &str = r#"
mkdir -p run proc sys dev tmp root mnt
chmod 1777 tmp
rm -rf var/run var/lock
ln -s /run /run/lock var
for file in passwd group; do cp usr/share/base-passwd/$file.master etc/$file; done
echo docker:x:200: >>etc/group
cp usr/share/libc-bin/nsswitch.conf etc
echo guest >etc/hostname
echo '127.0.0.1 localhost guest' >etc/hosts
: >etc/resolv.conf
echo '/dev/vda / ext4 defaults 0 0' >etc/fstab
ln -s mawk usr/bin/awk
for program in iptables ip6tables; do
    for suffix in '' -save -restore; do ln -s xtables-nft-multi usr/sbin/$program$suffix; done
done
sed -i 's/^Status: install ok unpacked/Status: install ok installed/' var/lib/dpkg/status
mkdir -p var/lib/dpkg/updates
echo 0123456789abcdef0123456789abcdef >etc/machine-id
# Otherwise systemctl runs the guest's update-rc.d, which may be for another processor.
export SYSTEMCTL_SKIP_SYSV=1
systemctl --quiet --root "$PWD" enable apparmor.service containerd.service docker.service docker.socket
# These take long on an emulated processor, and nothing here needs them.
systemctl --quiet --root "$PWD" mask ldconfig systemd-hwdb-update systemd-journal-catalog-update serial-getty@.service getty.target
mkdir -p etc/systemd/system.conf.d
printf '[Manager]\nDefaultTimeoutStartSec=5min\nDefaultDeviceTimeoutSec=5min\n' >etc/systemd/system.conf.d/slow.conf
"#;

/// Moves the kernel out of the root, and packs the drivers for the disk into an initramfs.
const PACK_KERNEL: &str = r#"
version=$(ls root/usr/lib/modules)
mv "root/boot/vmlinuz-$version" vmlinuz
depmod -b root "$version"
mkdir -p initial/dev initial/root
cp root/usr/bin/busybox initial
echo '#!/busybox sh' >initial/init
chmod +x initial/init
for module in $(modprobe -d root -S "$version" --show-depends -a virtio_pci virtio_blk crc32c_generic ext4 |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
    xz -dc "$module" >"initial/$(basename "$module" .xz)"
    echo "/busybox insmod /$(basename "$module" .xz)" >>initial/init
done
cat >>initial/init <<END
/busybox mount -t devtmpfs devtmpfs /dev
until /busybox mount -t ext4 /dev/vda /root; do /busybox sleep 1; done
exec /busybox switch_root /root /sbin/init
END
(cd initial && find . | busybox cpio -o -H newc) >initramfs
"#;

/// Adds the lab's two units: one for the network, and one that runs the lines from the virtual port. Argument: ADDRESS.
const ADD_UNITS: &str = r#"
cat >etc/lab-network <<END
ip link set eth0 up
ip addr add $1/32 dev eth0
ip route add default via "\$gateway" dev eth0 onlink
END
cat >etc/lab-shell <<'END'
exec 3<>/dev/virtio-ports/lab
echo '@@@ 0' >&3
while read -r line <&3; do
    sh -ec "$line" </dev/null >/run/lab-output 2>&1 3>&-
    status=$?
    { cat /run/lab-output; echo "@@@ $status"; } >&3
done
END
cd etc/systemd/system
cat >lab-network.service <<END
[Unit]
Requires=sys-subsystem-net-devices-eth0.device
After=sys-subsystem-net-devices-eth0.device
Before=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
# The kernel passes this word of its command line on to systemd.
PassEnvironment=gateway
ExecStart=/bin/sh -e /etc/lab-network
END
cat >lab-shell.service <<END
[Unit]
After=multi-user.target
[Service]
User=root
WorkingDirectory=/root
ExecStart=/bin/sh /etc/lab-shell
END
ln -s ../lab-network.service ../lab-shell.service multi-user.target.wants
"#;

/// The kernel, the initramfs and the disk of such a system.
#[derive(Debug, Clone)]
pub struct DebianImage {
    architecture: Architecture,
    directory: PathBuf,
}

impl DebianImage {
    /// The system for an architecture, which is made once.
    pub fn prepare(architecture: Architecture) -> Result<DebianImage> {
        install_emulator(architecture, &["e2fsprogs", "systemd", "xz-utils"])?;

        let name = format!("guest-{}", architecture.name());
        let directory = cache::once(&name, (SUITE, PACKAGES, CONFIGURE, PACK_KERNEL, ADD_UNITS), |directory| {
            println!("making a disk of Debian {SUITE} for {} (once)", architecture.name());
            make(architecture, directory)
        })?;
        Ok(DebianImage { architecture, directory })
    }

    /// The command line of qemu. The guest finds `archive` as `/dev/vdb`, and writes its console to `console`.
    pub(super) fn command_line(&self, gateway: &str, archive: &Path, console: &Path) -> Vec<String> {
        let (machine, serial_port) = match self.architecture {
            Architecture::X86_64 => ("-machine q35 -cpu Westmere -smp 2", "ttyS0"),
            // With two processors, each invalidation of a TLB entry would stop both.
            Architecture::Aarch64 => ("-machine virt -cpu cortex-a72 -smp 1", "ttyAMA0"),
        };
        let fixed = format!(
            "qemu-system-{} {machine} -accel tcg,thread=multi -m 2048 -display none -monitor none {NETWORK_CARD} \
             -device virtio-rng-pci -device virtio-serial-pci -chardev stdio,id=lab -device virtserialport,chardev=lab,name=lab",
            self.architecture.name()
        );
        let file = |name: &str| self.directory.join(name).display().to_string();

        let mut words: Vec<String> = fixed.split_whitespace().map(str::to_owned).collect();
        for (option, value) in [
            ("-kernel", file("vmlinuz")),
            ("-initrd", file("initramfs")),
            ("-append", format!("console={serial_port} quiet net.ifnames=0 {FOR_EMULATION} gateway={gateway}")),
            ("-drive", format!("if=virtio,format=raw,snapshot=on,file={}", file("disk"))),
            ("-drive", format!("if=virtio,format=raw,readonly=on,file={}", archive.display())),
            ("-serial", format!("file:{}", console.display())),
        ] {
            words.extend([option.to_owned(), value]);
        }
        words
    }
}

fn make(architecture: Architecture, directory: &Path) -> Result<()> {
    let kernel = format!("linux-image-cloud-{}", architecture.debian_name());
    let packages: Vec<&str> = PACKAGES.split_whitespace().chain([kernel.as_str()]).collect();
    let root = unpack(Origin { architecture, suite: Some(SUITE) }, &packages, directory)?;

    for (script, place) in [(CONFIGURE, root.as_path()), (ADD_UNITS, root.as_path()), (PACK_KERNEL, directory)] {
        run(Command::new("sh").args(["-ec", script, "sh", GUEST_V4]).current_dir(place))?;
    }

    run(Command::new("mke2fs").args(["-q", "-t", "ext4", "-d", "root", "disk", "4G"]).current_dir(directory))?;
    Ok(fs::remove_dir_all(root)?)
}
