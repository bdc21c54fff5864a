"""The wire and storage formats: messages, records, key names and operator actions."""
