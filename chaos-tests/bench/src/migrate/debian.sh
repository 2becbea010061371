#!/bin/sh
# Fills the current directory with Debian 13: root.raw, vmlinuz and initrd. It starts the workload that `workload=` names on the
# kernel's command line, and then prints `ready` every second.
set -eu

mmdebstrap --quiet --mode=root --variant=minbase --dpkgopt=force-unsafe-io \
    --include=linux-image-cloud-amd64,initramfs-tools,systemd-sysv,udev,dbus,openssh-server,python3,postgresql trixie root

cat >root/opt/workload <<'SCRIPT'
#!/bin/sh -e
case $workload in
files) find /usr -type f -exec cat {} + >/dev/null ;;
postgres)
    pg_ctlcluster 17 main start
    find /var/lib/postgresql/17/main/base -type f -exec cat {} + >/dev/null
    runuser -u postgres -- pgbench --no-vacuum --client 4 --time 3600 >/dev/null &
    sleep 30
    ;;
esac
while echo ready; do sleep 1; done
SCRIPT
chmod +x root/opt/workload
cat >root/etc/systemd/system/workload.service <<'UNIT'
[Unit]
After=multi-user.target
[Service]
PassEnvironment=workload
ExecStart=/opt/workload
StandardOutput=tty
TTYPath=/dev/ttyS0
[Install]
WantedBy=graphical.target
UNIT
echo manual >root/etc/postgresql/17/main/start.conf

# Scale 80 is 1.2 GiB. The server gets namespaces of its own, so that it ends with this step and its port stays private.
unshare --mount --net --pid --fork chroot root sh -ec '
    mount -t proc proc /proc
    mount -t tmpfs tmpfs /dev/shm
    systemctl enable workload.service
    systemctl mask serial-getty@ttyS0.service
    pg_ctlcluster 17 main start
    runuser -u postgres -- pgbench --initialize --quiet --scale 80
    pg_ctlcluster 17 main stop'

cp root/boot/vmlinuz-* vmlinuz
cp root/boot/initrd.img-* initrd
mke2fs -q -t ext4 -d root root.partial 4G
rm -r root
mv root.partial root.raw
