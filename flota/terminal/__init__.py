"""flota.terminal: what the commands and the programs of flota.admin share: output, questions, failures and progress."""
