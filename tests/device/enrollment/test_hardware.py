"""The name of a board, on file systems that were copied from one image."""

from pathlib import Path

from fleetfed.device.enrollment.hardware import hardware_name
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire.enrollment import IMAGE_PREFIX


def test_boards_differ_by_serial_number_or_permanent_address_and_are_marked_without_either(tmp_path: Path) -> None:
    def name(serial: str, address: str, assigned: str = "0") -> str:
        write_atomic(tmp_path / "sys/firmware/devicetree/base/serial-number", f"{serial}\0".encode())
        for file, text in {"device": "", "address": address, "addr_assign_type": assigned}.items():
            write_atomic(tmp_path / "sys/class/net/eth0" / file, f"{text}\n".encode())
        return hardware_name(Path("/var/lib/fleetfed-device"), root=tmp_path)

    assert name("a1", "02:01") == name("a1", "02:02") != name("a2", "02:01")
    assert name("0000", "02:01") != name("0000", "02:02")
    assert not name("", "02:01").startswith(IMAGE_PREFIX)
    assert name("", "02:01", assigned="1").startswith(IMAGE_PREFIX)
