"""The pages of users, logins and the audit log."""
