//! GRUB's configurations, in the structure that distributions give them.

use crate::image::{fat, kernel};
use crate::{find_in, mark};
use godwit_boot_files::{BootFiles, BootFilesError};

/// A root with the kernels 5, 6 and 7, this configuration and this environment block.
fn boot(config: &str, environment: &str) -> Result<BootFiles, BootFilesError> {
    let kernels = ["5", "6", "7"].map(kernel);
    let environment = format!("# GRUB Environment Block\n{environment}\n######");
    let image = fat(&[
        ("boot/grub/grub.cfg", config.as_bytes()),
        ("boot/grub/grubenv", environment.as_bytes()),
        ("boot/vmlinuz-5", &kernels[0]),
        ("boot/vmlinuz-6", &kernels[1]),
        ("boot/vmlinuz-7", &kernels[2]),
        ("boot/initrd.img-6", b"initrd6"),
        ("boot/microcode", b"microcode"),
    ]);
    find_in(&image)
}

const DEBIAN: &str = r#"
if [ -s $prefix/grubenv ]; then
  set have_grubenv=true
  load_env
fi
if [ "${next_entry}" ] ; then
   set default="${next_entry}"
   set next_entry=
   save_env next_entry
   set boot_once=true
else
   set default="DEFAULT"
fi

if [ x"${feature_menuentry_id}" = xy ]; then
  menuentry_id_option="--id"
else
  menuentry_id_option=""
fi
export menuentry_id_option

function savedefault {
  if [ -z "${boot_once}" ]; then
    saved_entry="${chosen}"
    save_env saved_entry
  fi
}
function load_video {
  if [ x$feature_all_video_module = xy ]; then
    insmod all_video
  else
    insmod vga
  fi
}
if [ x$feature_default_font_path = xy ] ; then
   font=unicode
else
insmod part_gpt
    font="/usr/share/grub/unicode.pf2"
fi
terminal_input console
set timeout=5
function gfxmode {
	set gfxpayload="${1}"
}
menuentry 'Debian GNU/Linux' --class debian --class os $menuentry_id_option 'gnulinux-simple-C0DE' {
	load_video
	if [ x$grub_platform = xxen ]; then insmod xzio; insmod lzopio; fi
	insmod ext2
	search --no-floppy --fs-uuid --set=root C0DE-CAFE
	echo	'Loading Linux 7 ...'
	linux	/boot/vmlinuz-7 root=PARTUUID=aa-bb ro  console=tty0 console=ttyS0,115200
	echo	'Loading initial ramdisk ...'
}
submenu 'Advanced options for Debian GNU/Linux' $menuentry_id_option 'gnulinux-advanced-C0DE' {
	menuentry 'Debian GNU/Linux, with Linux 6' --class debian $menuentry_id_option 'gnulinux-6-advanced' {
		linux	/boot/vmlinuz-6 root=PARTUUID=aa-bb ro
		initrd	/boot/microcode /boot/initrd.img-6
	}
	menuentry 'Debian GNU/Linux, with Linux 5 (recovery mode)' $menuentry_id_option 'gnulinux-5-recovery' {
		linux	/boot/vmlinuz-5 root=PARTUUID=aa-bb ro single
	}
}
if [ -f  ${config_directory}/custom.cfg ]; then
  source ${config_directory}/custom.cfg
elif [ -z "${config_directory}" -a -f  $prefix/custom.cfg ]; then
  source $prefix/custom.cfg
fi
"#;

#[test]
fn debian_s_default_entry_starts() {
    let files = boot(&DEBIAN.replace("DEFAULT", "0"), "").unwrap();
    assert_eq!(mark(&files), "7");
    assert_eq!(files.entry, "Debian GNU/Linux");
    assert_eq!(
        files.cmdline,
        "root=PARTUUID=aa-bb ro console=tty0 console=ttyS0,115200"
    );
}

#[test]
fn an_entry_is_chosen_by_number_id_title_and_what_was_saved() {
    let submenu = "Advanced options for Debian GNU/Linux";
    let six = "Debian GNU/Linux, with Linux 6";
    for (default, environment, expected) in [
        ("1>0", "", "6"),
        ("1>1", "", "5"),
        ("1", "", "6"),
        ("9", "", "7"),
        ("gnulinux-advanced-C0DE>gnulinux-5-recovery", "", "5"),
        (&format!("{submenu}>{six}"), "", "6"),
        ("no such entry", "", "7"),
        ("${saved_entry}", "", "7"),
        (
            "${saved_entry}",
            "saved_entry=gnulinux-advanced-C0DE>gnulinux-6-advanced",
            "6",
        ),
        (
            "${saved_entry}",
            &format!("saved_entry={submenu}>{six}"),
            "6",
        ),
        // Once would be for ever here.
        ("0", "next_entry=1>0", "7"),
    ] {
        let files = boot(&DEBIAN.replace("DEFAULT", default), environment).unwrap();
        assert_eq!(mark(&files), expected, "{default} {environment}");
    }
}

#[test]
fn several_initial_ram_disks_become_one() {
    let files = boot(&DEBIAN.replace("DEFAULT", "1>0"), "").unwrap();
    assert_eq!(files.initrd.unwrap(), b"microcode\0\0\0initrd6");
}

#[test]
fn ubuntu_s_cloud_image_starts_with_its_initial_ram_disk() {
    let config = r#"
if [ -s $prefix/grubenv ]; then load_env; fi
if [ "${initrdfail}" = 2 ]; then
   set initrdfail=
elif [ "${initrdfail}" = 1 ]; then
   set next_entry="${prev_entry}"
   set prev_entry=
fi
set default="0"
function initrdfail {
    if [ -n "${have_grubenv}" ]; then if [ -n "${partuuid}" ]; then
      if [ -z "${initrdfail}" ]; then set initrdfail=1; fi
      save_env initrdfail
    fi; fi
}
function recordfail {
  set recordfail=1
  # GRUB lacks write support for some file systems.
  if [ -n "${have_grubenv}" ]; then if [ -z "${boot_once}" ]; then save_env recordfail; fi; fi
}
set partuuid=aa-bb
menuentry 'Ubuntu' --class ubuntu $menuentry_id_option 'gnulinux-simple' {
	recordfail
	if [ "${initrdfail}" = 1 ]; then
	  linux	/boot/vmlinuz-6 root=PARTUUID=aa-bb ro  console=tty1 console=ttyS0
	  initrd	/boot/initrd.img-6
	else
	  linux	/boot/vmlinuz-6 root=PARTUUID=aa-bb ro  console=tty1 console=ttyS0 panic=-1
	fi
	initrdfail
}
"#;
    let files = boot(config, "").unwrap();
    assert_eq!(files.initrd.as_deref(), Some(&b"initrd6"[..]));
    assert!(!files.cmdline.contains("panic"), "{}", files.cmdline);
}

#[test]
fn suse_s_conditions_and_variables_are_followed() {
    let config = r#"
if [ -f "${config_directory}/grubenv" ]; then load_env -f ${config_directory}/grubenv; fi
if [ "${env_block}" ]; then set env_block="(${root})${env_block}"; fi
set default="${saved_entry}"
set extra_cmdline="mitigations=auto quiet"
if [ -z "$quiet" ]; then set a='one  two'; fi
hiddenentry 'Text mode' --hotkey 't' { set textmode=true }
menuentry 'openSUSE Leap 15.6'  --class opensuse --id 'simple' {
	if [ "$linux_gfx_mode" != "text" ]; then load_video; fi
	set gfxpayload=keep
	if [ x$feature_platform_search_hint = xy ]; then
	  search --no-floppy --fs-uuid --set=root --hint-bios=hd0,gpt3 --hint='hd0,gpt3'  C0DE-CAFE
	else
	  search --no-floppy --fs-uuid --set=root C0DE-CAFE
	fi
	linux	/boot/vmlinuz-6 root=UUID=C0DE-CAFE  ${extra_cmdline} "$a" plain\ text
	initrd	/boot/initrd.img-6
}
"#;
    let files = boot(config, "saved_entry=openSUSE Leap 15.6").unwrap();
    let cmdline = r#"root=UUID=C0DE-CAFE mitigations=auto quiet "one  two" "plain text""#;
    assert_eq!(files.cmdline, cmdline);
}

#[test]
fn a_firmware_menu_as_default_is_passed_over() {
    let config =
        "menuentry 'UEFI Firmware Settings' { fwsetup }\nmenuentry B { linux /boot/vmlinuz-5 }";
    assert_eq!(mark(&boot(config, "").unwrap()), "5");
    let error = boot("menuentry W { chainloader +1 }", "").unwrap_err();
    assert!(matches!(error, BootFilesError::NoEntry { .. }), "{error}");
}

#[test]
fn another_device_or_a_missing_file_is_an_error_with_its_path() {
    let error = boot("menuentry L { linux (hd0)/boot/vmlinuz-8 }", "").unwrap_err();
    assert_eq!(
        error.to_string(),
        r#"boot entry "L" refers to /boot/vmlinuz-8, which was not found on the disk"#
    );
}

#[test]
fn scripts_that_never_end_are_given_up() {
    for config in [
        "while true; do true; done",
        "function f { f; f; }\nf",
        "source /boot/grub/grub.cfg",
        "set a=aaaaaaaaaa; for i in 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24; do set a=$a$a; done",
        &"if true; then ".repeat(10_000),
        &"function f { ".repeat(10_000),
    ] {
        let error = boot(config, "").unwrap_err();
        assert!(matches!(error, BootFilesError::Endless { .. }), "{error}");
    }
}
