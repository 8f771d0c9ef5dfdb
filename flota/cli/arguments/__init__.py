"""Options and argument parsers that several commands share."""
