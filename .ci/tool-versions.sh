# shellcheck shell=bash disable=SC2034
# The versions of the tools that the scripts install from crates.io and conda-forge. The files requirements.txt pin those from PyPI.

declare -gA CRATE_VERSIONS=([cargo-deb]=3.8.0 [cargo-deny]=0.19.0 [fsx]=0.3.2 [pjdfstest]=0.2.2)
declare -gA CONDA_VERSIONS=(
    [actionlint]=1.7.12
    [cargo-deny]=${CRATE_VERSIONS[cargo-deny]}
    [etcd]=3.4.16
    [helm3]=3.19.0
    [kubernetes]=1.34.3
    [kubernetes-helm]=4.2.0
    [micromamba]=2.9.0
    [shellcheck]=0.10.0
)
# scripts/tsan installs this toolchain if the machine has no nightly one.
NIGHTLY_RUST=nightly-2026-05-20
