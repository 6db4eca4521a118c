#!/usr/bin/env bash
# Runs a command beside a Slurm of one node, which it starts on 127.0.0.1 and stops afterwards:
#   sudo tests/cluster/slurm.sh .venv/bin/python -m pytest --every-case tests/cluster/test_slurm.py
# It needs root, and Debian's packages slurmctld, slurmd, slurm-client and munge.
set -euo pipefail
host=$(hostname -s)
if ! getent ahostsv4 "$host" | head -1 | grep -q '^127\.'; then
  echo "error: Slurm listens on the address of $host, which is no loopback; add '127.0.0.1 $host' to /etc/hosts." >&2
  exit 2
fi
home=$(mktemp -d)
chmod 755 "$home"
mkdir "$home/state" "$home/spool"
export SLURM_CONF="$home/slurm.conf" JFED_TEST_SLURM=1

stop() {
  timeout 10 scancel --full --signal=KILL --user=root 2>/dev/null || true
  for daemon in $(jobs -p); do kill "$daemon" 2>/dev/null || true; done
  wait
  rm -rf "$home"
}
trap stop EXIT

cat >"$SLURM_CONF" <<CONF
ClusterName=jfed
SlurmctldHost=$host
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
SlurmctldPort=16817
SlurmdPort=16818
SlurmUser=root
AuthInfo=socket=$home/munge.socket,cred_expire=5
StateSaveLocation=$home/state
SlurmdSpoolDir=$home/spool
SlurmctldPidFile=$home/slurmctld.pid
SlurmdPidFile=$home/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
NodeName=$host CPUs=2
PartitionName=all Nodes=$host Default=YES State=UP
CONF
echo "CgroupPlugin=cgroup/v1" >"$home/cgroup.conf"  # none is used, and v2 would ask for systemd

(umask 077 && head -c 128 /dev/urandom >"$home/munge.key")
munged --foreground --socket="$home/munge.socket" --key-file="$home/munge.key" \
  --pid-file="$home/munge.pid" --seed-file="$home/munge.seed" >"$home/munge.log" 2>&1 &
sleep 1
slurmctld -D >"$home/slurmctld.log" 2>&1 &
slurmd -D >"$home/slurmd.log" 2>&1 &
until [ "$(timeout 5 sinfo --noheader --format=%T 2>/dev/null)" = idle ]; do
  if ((SECONDS > 40)); then
    tail "$home"/*.log >&2
    exit 1
  fi
  sleep 0.5
done
"$@"
