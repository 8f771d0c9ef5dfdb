"""`stack deploy --take-over`: moves a Compose project from this machine's Docker to flota, with its data.

| modules | job |
| --- | --- |
| containers, docker | Docker's objects, and the calls that read and change them |
| facts, survey, measuring | what the plan is made from, and how it is gathered |
| plan, plan_text, mounts, names | what is carried over and what is refused; pure |
| differences, fields, images, networks, downtime | how the stack differs from what runs, and the downtime; pure |
| journal, steps | the order of the steps, and how they continue after a crash |
| host, machine | the steps' effects on a real Docker and flota |
| guard | what keeps Docker from starting the project afterwards |
| clients | whether a failed deploy has served a client |
| review, report, terminal | what the user is shown and asked, before and after |
| command | the entry point |
| hand_back | the opposite direction |
"""
