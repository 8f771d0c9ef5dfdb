"""The lab's reboot command does nothing outside a lab. These tests only record commands and signals."""

from flota.lab import power_off


def test_power_off_is_refused_unless_pid_1_belongs_to_a_lab(monkeypatch, capsys):
    done = []
    monkeypatch.setattr(power_off.machine, "processes", lambda: {4711: ("lab", "w1")})
    monkeypatch.setattr(power_off.blocking_programs, "run", lambda *args, **kwargs: done.append(args))
    monkeypatch.setattr(power_off.linux_calls, "pidfd_send_signal", lambda *args: done.append(args))
    assert (power_off.main(), done) == (1, [])
    assert "not a node of a lab" in capsys.readouterr().err
