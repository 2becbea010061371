# shellcheck shell=bash
# The steps of `.ci/run long`, which sources this file. Most need root. Each step builds what it needs and caches it under
# target/, so it also runs alone.
#   GODWIT_RELEASED=FILE          upgrade from this binary instead of a build of $released_commit
#   GODWIT_BIN=FILE               give emulated hosts this optimized binary instead of a release build
#   GODWIT_LATEST_RELEASE=FILE    start the lab from this optimized binary instead of a build of $latest_release
#   GODWIT_NESTED_ONLY='STEP...'  run only these steps of `lab` or `intel_hosts`
#   GODWIT_CLOUD_PROCESSOR=NAME   run Debian guests on this accelerator
#   GODWIT_CLOUDHV=FILE           add a step for Cloud Hypervisor's firmware, which Debian does not package
#   GODWIT_KVM_UNIT_TESTS=DIR     add a step for this x86-64 build of kvm-unit-tests

released_commit=2aef8829adc00d947b1531118e80a8733d882633
latest_release=858ab5ed

# On a slow host, these do not fit in the 45 minutes of the default run.
extended_steps=(slow_tests debian_package archive simulations virtual_clock documentation fuzz_targets)
# These have deadlines that a busy machine misses.
exclusive_steps=("${extended_steps[@]}" checkpoint_pause large_drain migration_faults numa_host lab lab_outages)
# `long` works from both ends, so builds, models and guests run beside the chaos scenarios.
concurrent_steps=(
    rolling_upgrade in_place_upgrade ownership_model handover_model cluster_model standby_model
    debian_kernel debian_uefi debian_bios debian_guest debian_hot_plug debian_import debian_database debian_installer
    debian_agent debian_first_hour debian_week debian_standby sealed_secret emulated_host hyperv_host intel_hosts migration_modes
    chaos_standby_faults unheld_output rbd_outages chaos_backups chaos_all_operations backup_schedule
    dashboard_faults dashboard_chaos
)
[[ -z ${GODWIT_CLOUDHV:-} ]] || concurrent_steps+=(debian_cloudhv)
# The second uses the files of the first.
[[ -z ${GODWIT_KVM_UNIT_TESTS:-} ]] || exclusive_steps+=(kvm_unit_tests kvm_unit_tests_host)

# run_unclaimed STEP...: runs the steps that have no log yet. Creating the log claims the step.
run_unclaimed() {
    local name start result
    for name; do
        (set -o noclobber && : >"target/long/$name.log") 2>/dev/null || continue
        start=$SECONDS result=passed
        bash .ci/run "$name" </dev/null >>"target/long/$name.log" 2>&1 || result=FAILED
        printf '%s %s in %d s\n' "$result" "$name" $((SECONDS - start)) | tee -a target/long/results.txt
    done
}

# Runs every long step, two at a time. A failure does not stop the others, since a second run costs hours.
long() {
    local reversed name failed=0
    rm -rf target/long
    mkdir -p target/long
    cargo test --locked --workspace --no-run --quiet
    run_unclaimed "${exclusive_steps[@]}"
    mapfile -t reversed < <(printf '%s\n' "${concurrent_steps[@]}" | tac)
    # A pipeline, because a background job would ignore Ctrl-C.
    run_unclaimed "${concurrent_steps[@]}" >&2 | run_unclaimed "${reversed[@]}"
    grep -ahoE 'SKIPPED[: ].*' target/long/*.log | sort -u || true
    for name in "${exclusive_steps[@]}" "${concurrent_steps[@]}"; do
        grep -q "^passed $name " target/long/results.txt && continue
        note "$name failed; the end of target/long/$name.log"
        tail -n 40 "target/long/$name.log"
        failed=1
    done
    return "$failed"
}

# run_ignored TIMEOUT TARGETS FILTER [OPTION...]: runs ignored tests. The timeout excludes the build.
run_ignored() {
    local limit=$1 targets listed
    read -ra targets <<<"$2"
    # With --workspace, features are the same as for the other tests, so nothing is compiled again.
    [[ $2 == *" -p "* ]] || targets+=(--workspace)
    local command=(cargo test --locked "${targets[@]}" -- --ignored "${@:3}")
    listed=$("${command[@]}" --list)
    # Cargo succeeds if nothing matches, which would hide a renamed test.
    if ! grep -q ': test$' <<<"$listed"; then
        echo "no ignored test matches: ${*:3}" >&2
        return 1
    fi
    timeout --verbose --kill-after=30 "$limit" "${command[@]}"
}

# build_once FILE FUNCTION: unless FILE exists, calls FUNCTION with a path to write it to. An interrupted build leaves no
# FILE, and concurrent steps wait for the same build.
build_once() (
    local partial=${1%/*}/partial-${1##*/}
    mkdir -p "${1%/*}"
    exec 9>"$1.lock"
    flock 9
    if [[ ! -e $1 ]]; then
        note "building $1"
        "$2" "$partial" 9>&-
        mv "$partial" "$1"
    fi
)

# build_commit COMMIT PROFILE FILE
build_commit() {
    local tree=target/released/$1
    if ! git cat-file -e "$1"; then
        echo "commit $1 is missing: run 'git fetch --unshallow', or give the binary (see .ci/long.sh)" >&2
        return 1
    fi
    mkdir -p "$tree"
    git archive "$1" | tar -x -C "$tree"
    (cd "$tree" && timeout --verbose 40m cargo build --locked --profile "$2" --target-dir target --bin godwit)
    mv "$tree/target/${2/dev/debug}/godwit" "$3"
    rm -rf "$tree"
}

build_released() { build_commit "$released_commit" dev "$1"; }
build_latest_release() { build_commit "$latest_release" release "$1"; }

# run_upgrade_tests FILTER [OPTION...]
run_upgrade_tests() {
    local binary=${GODWIT_RELEASED:-target/released/godwit-${released_commit:0:8}}
    [[ -n ${GODWIT_RELEASED:-} ]] || build_once "$binary" build_released
    # Tests run in their crate's directory.
    binary=$(realpath -e "$binary")
    GODWIT_RELEASED=$binary run_ignored 15m --test=godwit "$@"
}

rolling_upgrade() {
    apt_install iproute2 nftables
    local options=()
    # One test needs a release with a lower feature level than this build.
    if grep -q 'const SUPPORTED: Self = Self::COMMITTED;' proto/src/cluster/feature_level.rs; then
        options=(--skip from_a_lower_level)
    fi
    run_upgrade_tests cluster::upgrade:: "${options[@]}"
}

in_place_upgrade() { run_upgrade_tests cluster::in_place::; }

# A KVM without hardware virtualization, such as PVM, cannot boot stock Linux.
debian_processor=${GODWIT_CLOUD_PROCESSOR:-$(grep -qwE 'vmx|svm' /proc/cpuinfo && echo auto || echo software)}
cloud_image=$PWD/target/images/debian.raw
mbr_image=$PWD/target/images/debian-mbr.raw

build_cloud_image() {
    apt_install mmdebstrap e2fsprogs dosfstools mtools fdisk
    QCOW2=no timeout --verbose 20m sh chaos-tests/nested/cloud-image.sh "$1" bookworm
}

build_mbr_image() {
    build_once "$cloud_image" build_cloud_image
    apt_install grub-pc-bin mtools fdisk
    timeout --verbose 5m sh chaos-tests/nested/mbr-image.sh "$cloud_image" "$1"
}

# run_debian_test TARGETS FILTER
run_debian_test() {
    apt_install openssh-client iproute2 nftables
    build_once "$cloud_image" build_cloud_image
    GODWIT_CLOUD_IMAGE=$cloud_image GODWIT_MBR_IMAGE=$mbr_image GODWIT_CLOUD_PROCESSOR=$debian_processor run_ignored 40m "$@"
}

debian_kernel() { run_debian_test --test=godwit a_cloud_image_lives_through_everything; }

debian_agent() {
    apt_install grub-rescue-pc seabios
    run_debian_test --test=godwit an_administrator_gets_into_debian
}

debian_uefi() {
    apt_install ovmf
    run_debian_test --test=godwit a_cloud_image_with_firmware
}

debian_cloudhv() {
    GODWIT_CLOUDHV=$(realpath "$GODWIT_CLOUDHV") run_debian_test --test=godwit a_cloud_image_with_cloudhv_firmware
}

debian_bios() {
    apt_install seabios
    build_once "$mbr_image" build_mbr_image
    run_debian_test --tests debian_boots_from_a_disk_with_an_mbr_and_shuts_down
}

debian_guest() { run_debian_test --test=godwit a_running_debian_vm_is_backed_up; }

debian_hot_plug() {
    apt_install seabios virtinst e2fsprogs fdisk
    build_once "$mbr_image" build_mbr_image
    run_debian_test --test=godwit an_imported_debian_vm_is_changed
}

debian_import() {
    apt_install qemu-system-x86 seabios ovmf e2fsprogs fdisk
    build_once "$mbr_image" build_mbr_image
    run_debian_test --test=godwit cluster::debian_import:: --test-threads=1
}

debian_database() {
    apt_install e2fsprogs
    run_debian_test --test=godwit sqlite_keeps_every_commit
}

build_redis() (
    local tree package
    tree=$(mktemp -d)
    trap 'rm -rf "$tree"' EXIT
    cd "$tree" || return
    apt-get download redis-server redis-tools libatomic1 libjemalloc2 liblzf1
    for package in *.deb; do
        dpkg-deb -x "$package" .
    done
    tar -cf "$1" usr/bin usr/lib
)

debian_standby() {
    local redis=$PWD/target/images/redis.tar
    apt_install e2fsprogs
    build_once "$redis" build_redis
    GODWIT_REDIS=$redis run_debian_test --test=godwit redis_keeps_its_memory --nocapture
}

kvm_unit_tests() {
    apt_install seabios grub-pc-bin qemu-system-x86
    rm -rf target/kvm-unit-tests
    GODWIT_KUT_DIR=$PWD/target/kvm-unit-tests GODWIT_KVM_UNIT_TESTS=$(realpath "$GODWIT_KVM_UNIT_TESTS") \
        run_ignored 40m --test=vmm every_check_that_passes_under_qemu --nocapture
}

debian_installer() {
    apt_install debian-installer-12-netboot-amd64 seabios ovmf grub-pc-bin grub-efi-amd64-bin xorriso mtools \
        chromium tesseract-ocr iproute2 nftables
    install_dashboard_tools
    cargo build --locked
    timeout --verbose 30m node chaos-tests/dashboard/check-installer.mjs
}

# run_debian_in_browser SCRIPT
run_debian_in_browser() {
    apt_install seabios grub-rescue-pc chromium iproute2 nftables
    install_dashboard_tools
    build_once "$cloud_image" build_cloud_image
    cargo build --locked
    GODWIT_CLOUD_IMAGE=$cloud_image timeout --verbose 30m node "chaos-tests/dashboard/$1"
}

debian_first_hour() { run_debian_in_browser check-first-hour.mjs; }
debian_week() { run_debian_in_browser check-week.mjs; }

build_tpm_image() {
    apt_install busybox cpio grub-efi-amd64-bin grub-pc-bin mtools tpm2-tools xorriso
    timeout --verbose 5m sh chaos-tests/nested/tpm-image.sh "$1"
}

sealed_secret() {
    local firmware image=$PWD/target/images/tpm.iso
    apt_install ovmf seabios swtpm
    build_once "$image" build_tpm_image
    for firmware in bios auto; do
        GODWIT_TPM_IMAGE=$image GODWIT_TPM_FIRMWARE=$firmware GODWIT_CLOUD_PROCESSOR=$debian_processor \
            run_ignored 20m --test=godwit a_sealed_secret_survives
    done
}

backup_schedule() {
    apt_install tzdata
    run_ignored 10m --test=godwit a_schedule_runs_once_per_time
}

rbd_outages() {
    apt_install ceph-mon ceph-osd ceph-common
    run_ignored 20m --test=godwit cluster::rbd::
}

large_drain() {
    if [[ -r /dev/kvm && -w /dev/kvm ]]; then
        run_ignored 15m --test=godwit a_drain_of_twenty_busy_guests
    else
        echo "SKIPPED large_drain: needs /dev/kvm: No such device, and twenty busy VMs overload the emulator"
    fi
}

migration_modes() { run_ignored 45m --test=godwit a_guest_is_moved_in_every_mode_long_form; }
migration_faults() { run_ignored 45m --test=godwit long_form_of_every_fault_at_every_step; }
ownership_model() { run_ignored 30m "--release -p godwit-control-plane" one_copy_runs_whatever_writes_to_the_disk_do_with_any_clocks; }
handover_model() { run_ignored 60m "--release -p godwit-control-plane" one_copy_runs_whatever_two_faults_come_at_a_handover; }
cluster_model() { GODWIT_SIM_SEEDS=1000 timeout 30m cargo test --locked --release -p godwit-simulation a_cluster_keeps_its_promises; }
standby_model() { run_ignored 30m "--release -p godwit-simulation" no_takeover_contradicts_a_client_in_a_thousand_seeds; }
checkpoint_pause() { run_ignored 5m --test=vmm pauses_at_200_hz --nocapture; }
emulated_host() { run_ignored 30m --test=nested own_tests; }
numa_host() { run_ignored 30m --test=nested numa; }
hyperv_host() { run_ignored 40m --test=nested linux_keeps_its_enlightenments; }

# Emulated hosts are too slow for a debug build.
use_release_build() {
    [[ -n ${GODWIT_BIN:-} ]] || cargo build --locked --release --bin godwit
    GODWIT_BIN=$(realpath -e "${GODWIT_BIN:-target/release/godwit}")
    export GODWIT_BIN
}

build_lab_images() { timeout --verbose 30m sh chaos-tests/nested/lab-images.sh "$1"; }

# package BINARY: uncompressed, to spare the emulated hosts.
package() { realpath "$(DPKG_DEB_COMPRESSOR_TYPE=none deploy/debian/build.sh "$1")"; }

lab() {
    local released=${GODWIT_LATEST_RELEASE:-target/released/godwit-$latest_release-optimized}
    apt_install mmdebstrap e2fsprogs openssh-client iproute2 qemu-utils dpkg-dev
    use_release_build
    export IMAGES=$PWD/target/images/lab PACKAGE RELEASED_PACKAGE
    build_once "$IMAGES" build_lab_images
    PACKAGE=$(package "$GODWIT_BIN")
    if [[ ${GODWIT_NESTED_ONLY:-upgrade} == upgrade* ]]; then
        [[ -n ${GODWIT_LATEST_RELEASE:-} ]] || build_once "$released" build_latest_release
        RELEASED_PACKAGE=$(package "$released")
    fi
    run_ignored 120m --test=nested a_cluster_of_separate_kernels --nocapture
}

lab_outages() { GODWIT_NESTED_ONLY=outages lab; }

intel_hosts() {
    apt_install e2fsprogs iproute2 mtools syslinux syslinux-common ovmf seabios
    use_release_build
    run_ignored 90m --test=nested on_intel_vt_x --nocapture
}

kvm_unit_tests_host() {
    [[ -d target/kvm-unit-tests ]] || kvm_unit_tests
    GODWIT_KUT_DIR=$PWD/target/kvm-unit-tests run_ignored 60m --test=nested programs_of_kvm_unit_tests --test-threads=1
}

# run_chaos STEP ARGUMENT...: leaves the summary and the timeline in target/chaos.
run_chaos() {
    local report=target/chaos/$1 status=0
    apt_install iproute2 nftables e2fsprogs
    cargo build --locked
    mkdir -p target/chaos
    # After SIGINT, the run removes its cluster.
    timeout --verbose --signal=INT --kill-after=60 45m \
        target/debug/godwit chaos "${@:2}" --shrink 0s --report "$report.html" >"$report.txt" || status=$?
    cat "$report.txt"
    # A run omits the faults that the host does not support, and still succeeds.
    sed -n "s/^ *Not tested:* */SKIPPED $1: /p" "$report.txt"
    return "$status"
}

chaos_all_operations() { run_chaos chaos_all_operations run --all-operations --duration 20m; }
chaos_backups() { run_chaos chaos_backups run --backups 500; }
chaos_standby_faults() { run_chaos chaos_standby_faults run --standby 100; }
unheld_output() { run_ignored 10m --test=godwit a_primary_that_does_not_hold_its_output; }

# watch_chaos STEP ARGUMENT...: keeps the dashboard open through a chaos run.
watch_chaos() {
    local log=target/chaos/$1.txt
    apt_install chromium curl iproute2 nftables e2fsprogs
    install_dashboard_tools
    cargo build --locked
    mkdir -p target/chaos
    timeout --verbose --signal=INT --kill-after=60 45m node chaos-tests/dashboard/check-chaos.mjs "${@:2}" | tee "$log"
    sed -n "s/^ *Not tested:* */SKIPPED $1: /p" "$log"
}

dashboard_faults() { watch_chaos dashboard_faults replay chaos-tests/dashboard/faults.chaos; }
dashboard_chaos() { watch_chaos dashboard_chaos run --seed 1@10 --duration 10m; }

# replay_scenario STEP FILE
replay_scenario() {
    if grep -q disk=rbd "$2"; then
        apt_install ceph-mon ceph-osd ceph-common
    fi
    if grep -q tpm=yes "$2"; then
        apt_install swtpm
    fi
    if grep -q '^rescue' "$2"; then
        apt_install seabios
    fi
    if grep -q '^file-system' "$2"; then
        apt_install xfsprogs
    fi
    run_chaos "$1" replay "$2"
}

# One step per scenario: tcp-faults.chaos becomes chaos_tcp_faults.
define_chaos_steps() {
    local file name
    for file in chaos-tests/scenarios/long/*.chaos; do
        name=$(basename "$file" .chaos)
        name=chaos_${name//[^a-zA-Z0-9]/_}
        eval "$name() { replay_scenario $name ${file@Q}; }"
        concurrent_steps+=("$name")
    done
}
define_chaos_steps
