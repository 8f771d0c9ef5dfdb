"""The reboot command of labs does nothing outside a lab. Commands and signals are recorded here, not carried out."""

from flota.lab import power_off


def test_it_refuses_where_process_1_is_not_a_labs(monkeypatch, capsys):
    done = []
    monkeypatch.setattr(power_off.machine, "processes", lambda: {4711: ("lab", "w1")})
    monkeypatch.setattr(power_off.blocking_programs, "run", lambda *args, **kwargs: done.append(args))
    monkeypatch.setattr(power_off.signal, "pidfd_send_signal", lambda *args: done.append(args))
    assert (power_off.main(), done) == (1, [])
    assert "not a node of a lab" in capsys.readouterr().err
