"""`stack hand-back`: returns a project that flota has taken over to this machine's Docker, with its newest data.

It continues the journal of the take-over, and ends with the steps by which a failed take-over returns to Docker.

| modules | job |
| --- | --- |
| facts, survey | what the plan is made from, and how it is gathered |
| bind_comparison | which bind mounts have newer files on another node |
| remote_binds | the refusal for those, and the commands that copy them; pure |
| destinations | which of Docker's directories gets each volume; pure |
| start | what Docker's start needs, and how it differs from the stack; pure |
| plan, plan_text | what is copied and what is refused, and the text of both; pure |
| steps | the order of the steps, and how they continue after a crash |
| machine | the steps' effects on Docker's directories |
| command | the entry point |
"""
