# The Rust version matches .github/workflows/ci.yml. The Debian release determines the versions of the servers.
FROM docker.io/library/rust:1.95.0-bookworm
COPY --from=docker.io/mambaorg/micromamba:2.3.3 /bin/micromamba /usr/local/bin/micromamba
RUN rustup component add clippy rust-src rustfmt

# Installs the packages of the default tier. Other stages install theirs on first use, with sudo.
COPY locate servers.sh tools.sh /scripts/
RUN bash -ec 'source /scripts/tools.sh; source /scripts/servers.sh; \
        require_build_tools; require_service_programs; require_packages sudo:sudo' \
    && rm -rf /scripts /var/lib/apt/lists/*

RUN useradd --create-home --shell /bin/bash developer \
    && echo 'developer ALL=(root) NOPASSWD: ALL' >/etc/sudoers.d/developer \
    && install --directory --owner developer --group developer /home/developer/.cache
USER developer
