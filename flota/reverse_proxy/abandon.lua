-- Ends a request without a status, so that the statistics show neither an answer nor an error (failing_routes.py).
--
-- HAProxy stops a waiting script when the client leaves, and goes on with the next rule. A script sets txn.is_waiting
-- while it waits, so a variable that is still set shows that this has happened.

core.register_action("abandon", { "http-req" }, function(txn)
    txn:done()
end)
