"""Cases of COPY and ADD, with the files that each must produce."""

from tests.cluster.building.node import Link, archive

CONTEXT = {
    "a": "A",
    "run.sh": ("R", 0o755),
    "dir/": ("", 0o700),
    "dir/b.txt": "B",
    "dir/sub/c.go": "C",
    "dir/link": Link("b.txt"),
    "to-dir": Link("/dir"),
    "out": Link("../../../a"),
    "with space": "S",
    "odd[1]": "O",
    "x.tgz": archive({"in/": "", "in/d": "D", "../up": "U"}),
    "fake.tar": "no tar",
    "deep.tgz": archive({"p/q/r/f": "F"}),
}
DIR, A, B, C = "755 0:0 /", "644 0:0 A", "644 0:0 B", "644 0:0 C"
LINK = "777 0:0 -> b.txt"
ROWS = {
    "file": ("COPY a /x", {"/x": A}),
    "into a directory": ("COPY a /x/\nCOPY a /tmp", {"/x": DIR, "/x/a": A, "/tmp/a": A}),
    "content of a directory": (
        "COPY dir /x",
        {"/x": DIR, "/x/b.txt": B, "/x/link": LINK, "/x/sub": DIR, "/x/sub/c.go": C},
    ),
    "relative": ("WORKDIR /w\nWORKDIR v\nCOPY a .\nCOPY a ../y", {"/w": DIR, "/w/v": DIR, "/w/v/a": A, "/w/y": A}),
    "wildcards": ("COPY d*/*.txt d?r/su[a-c] none* /", {"/b.txt": B, "/c.go": C}),
    "escaped wildcard": ('COPY odd[[]1] /\nCOPY ["with space", "/s"]', {"/odd[1]": "644 0:0 O", "/s": "644 0:0 S"}),
    "links in the source": ("COPY to-dir/b.txt out ../a dir/link /", {"/b.txt": B, "/out": A, "/a": A, "/link": B}),
    "links in the image": (
        "RUN ln -s /../../tmp /l && ln -s /tmp/f /m\nCOPY a /l/\nCOPY a /m",
        {"/l": "777 0:0 -> /../../tmp", "/m": "777 0:0 -> /tmp/f", "/tmp/a": A, "/tmp/f": A},
    ),
    "chown": (
        "ARG G=extra\nCOPY --chown=app a /n/a\nCOPY --chown=7 a /b\nCOPY --chown=app:$G a /tmp/",
        {"/n": "755 1000:1001 /", "/n/a": "644 1000:1001 A", "/b": "644 7:7 A", "/tmp/a": "644 1000:2000 A"},
    ),
    "chmod": (
        "ARG M=4700\nCOPY --chmod=$M a /\nCOPY --chmod=go-r,a+X run.sh dir/b.txt /",
        {"/a": "4700 0:0 A", "/run.sh": "711 0:0 R", "/b.txt": "600 0:0 B"},
    ),
    "USER owns WORKDIR, not COPY": ("USER app\nWORKDIR /w\nCOPY a .", {"/w": "755 1000:1001 /", "/w/a": A}),
    "link": ("RUN ln -s tmp /l\nCOPY --link a /l/", {"/l": DIR, "/l/a": A}),
    "link leaves existing parents alone": (
        "COPY --link --chown=7 a /tmp/new/\nCOPY --link --chown=7 a /etc/a",
        {"/tmp/new": "755 7:7 /", "/tmp/new/a": "644 7:7 A", "/etc/a": "644 7:7 A"},
    ),
    "parents": ("COPY --parents dir/*/*.go a /", {"/a": A, "/dir": "700 0:0 /", "/dir/sub": DIR, "/dir/sub/c.go": C}),
    "parents from a pivot": ("COPY --parents dir/./**/*.go none/* /", {"/sub": DIR, "/sub/c.go": C}),
    "exclude": ("COPY --exclude=sub --exclude=l* dir /\nCOPY --exclude=*.txt dir/*.* /tmp/", {"/b.txt": B}),
    "exclude with an exception": ("COPY --exclude=* --exclude=!**/*.go dir /", {"/sub": DIR, "/sub/c.go": C}),
    "archives": (
        "ADD x.tgz fake.tar /\nADD --chown=5 x.tgz /o",
        {"/in": "755 1234:1234 /", "/in/d": "644 1234:1234 D", "/up": "644 1234:1234 U", "/fake.tar": "644 0:0 no tar"}
        | {"/o": "755 5:5 /", "/o/in": "755 5:5 /", "/o/in/d": "644 5:5 D", "/o/up": "644 5:5 U"},
    ),
    "parents that an archive lacks": (
        "ADD deep.tgz /",
        {"/p": DIR, "/p/q": DIR, "/p/q/r": DIR, "/p/q/r/f": "644 1234:1234 F"},
    ),
    "wildcards enter no link": ("COPY t*/b.txt to-dir/s*/c.go /", {"/c.go": C}),
    "exclude and a matching directory": (
        "COPY --exclude=sub dir/su* /\nCOPY --exclude=* di* /e",
        {"/c.go": C, "/e": DIR},
    ),
    "secret and agent that are not given": (
        "ENV K=old\nRUN --mount=type=secret,id=no,env=K --mount=type=ssh echo [$K] $SSH_AUTH_SOCK >/o",
        {"/o": "644 0:0 [] /run/buildkit/ssh_agent.0"},
    ),
    "archive not unpacked": ("ADD --unpack=false x.tgz /\nCOPY x.tgz /y\nRUN test -f /y && rm /x.tgz /y", {}),
    "heredocs of COPY": (
        "ARG V=1\nCOPY <<one <<-'two' /\n'$V' \\$V\none\n\t$V\n\ttwo",
        {"/one": "644 0:0 '1' $V", "/two": "644 0:0 $V"},
    ),
    "heredocs of RUN": (
        "RUN <<END\necho 1 >/a\necho 2 >>/a\nEND\nRUN cat <<X >/b && cat <<'Y' >/c\n$HOME\nX\n$HOME\nY\n"
        "RUN <<END\n#!/bin/sh\necho $0 >/d\nEND",
        {"/a": "644 0:0 1\n2", "/b": "644 0:0 /root", "/c": "644 0:0 $HOME", "/d": "644 0:0 /dev/pipes/END"},
    ),
    "deleted and renamed": (
        "COPY dir /d\nRUN rm /bin/date && mv /d/sub /s && rm -r /d && mkdir /d",
        {"/bin/date": "deleted", "/d": DIR, "/s": DIR, "/s/c.go": C},
    ),
    "hard links": (
        "RUN mkdir /d && touch /d/1 && ln /d/1 /d/2\nFROM busybox\nCOPY --from=0 /d /tmp\n"
        "RUN stat -c %h /tmp/2 >/n; rm /tmp/?",
        {"/n": "644 0:0 2"},
    ),
    "owners from a stage": (
        "RUN touch /f && chown 3:4 /f && chmod 6755 /f\nFROM busybox\nCOPY --from=0 /f /",
        {"/f": "6755 3:4 "},
    ),
    "below a volume": ("RUN mkdir /v\nVOLUME /v\nRUN chown 33 /v", {"/v": "755 33:0 /"}),
    "stage named like its image": (
        "FROM busybox AS busybox\nRUN echo a >/o\nFROM busybox\nRUN echo b >>/o",
        {"/o": "644 0:0 a\nb"},
    ),
    "bind mounts": (
        "WORKDIR /w\nRUN --mount=source=a,target=f --mount=target=/m/n,rw cp f /o && touch /m/n/junk && ! touch f\n"
        "RUN --mount=target=/c test ! -e /c/junk",
        {"/w": DIR, "/o": A},
    ),
    "mount of a stage": (
        "COPY dir /d\nFROM busybox\nRUN --mount=from=0,source=/d/sub,target=/tmp/s cp /tmp/s/c.go /",
        {"/c.go": C},
    ),
    "tmpfs": (
        "RUN --mount=type=tmpfs,target=/t,size=1m cp /bin/busybox /t/true || echo full >/o",
        {"/o": "644 0:0 full"},
    ),
    "written beside a mount": ("RUN --mount=type=cache,target=/p/c touch /p/f /p/c/g", {"/p": DIR, "/p/f": "644 0:0 "}),
    "cache with an owner": (
        "USER app\nRUN --mount=type=cache,target=/c,uid=1000,mode=700 stat -c '%u %a' /c >/tmp/o",
        {"/tmp/o": "644 1000:1001 1000 700"},
    ),
    "part of a cache": (
        "RUN --mount=type=cache,id=p,target=/c mkdir -p /c/in && echo 1 >/c/in/f\n"
        "RUN --mount=type=cache,id=p,source=in,target=/c cp /c/f /",
        {"/f": "644 0:0 1"},
    ),
    "cache from a stage": (
        "COPY dir /d\nFROM busybox\nRUN --mount=type=cache,from=0,source=/d,target=/c cp /c/b.txt /",
        {"/b.txt": B},
    ),
    "secrets": (
        "ARG ID=key\nRUN --mount=type=secret,id=$ID,required --mount=type=secret,id=key,env=K --mount=type=secret,id=no"
        " echo $(cat /run/secrets/*) $K $(stat -c %a /run/secrets/key) >/o",
        {"/o": "644 0:0 hush hush 400"},
    ),
    "user": (
        "USER app\nRUN echo $(id -G) $HOME $(hostname) >/tmp/o; echo x >/dev/stdout",
        {"/tmp/o": "644 1000:1001 1001 2000 /home/app buildkitsandbox"},
    ),
    "confined": (
        "RUN echo $$ $(grep Seccomp: /proc/self/status) >/o; ! mount -t tmpfs none /tmp && test ! -e /.dockerenv",
        {"/o": "644 0:0 1 Seccomp: 2"},
    ),
    "triggers": (
        "ONBUILD COPY --from=tools /t /\nONBUILD RUN <<END\necho on >>/o\nEND\nFROM busybox AS tools\nCOPY a /t\n"
        "FROM first AS child\nFROM child",
        {"/t": A, "/o": "644 0:0 on"},
    ),
}
