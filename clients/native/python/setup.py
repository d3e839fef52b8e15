"""Packages the generated bindings with their native library. Run by `cargo xtask sdk`."""

import os
import sysconfig

from setuptools import setup

setup(
    name="roost-sdk",
    version=os.environ["ROOST_VERSION"],
    description="Chat SDK for Roost, with a local store",
    license="Apache-2.0",
    license_files=["LICENSE", "THIRD-PARTY-LICENSES"],
    python_requires=">=3.10",
    packages=["roost_sdk"],
    package_data={"roost_sdk": ["*.so", "*.dylib", "*.dll"]},
    options={"bdist_wheel": {"plat_name": sysconfig.get_platform()}},
)
