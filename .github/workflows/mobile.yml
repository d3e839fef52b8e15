# Builds the native SDK for phones. These jobs have never run; see docs/build/native-sdk.md.
name: Mobile

on: workflow_dispatch

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  aar:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: gradle/actions/setup-gradle@v4
        with:
          gradle-version: "8.14"
      - name: Install the tools
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal \
            --target aarch64-linux-android,armv7-linux-androideabi,x86_64-linux-android
          cargo install --locked cargo-ndk --version "^4"
      - name: Build the AAR
        env:
          # Android 15 requires support for 16 KiB pages.
          RUSTFLAGS: -C link-arg=-Wl,-z,max-page-size=16384
        run: |
          cargo xtask sdk sources
          cargo ndk -t arm64-v8a -t armeabi-v7a -t x86_64 --platform 26 \
            -o target/sdk-packages/android/src/main/jniLibs \
            build --locked --package roost-sdk-ffi --profile sdk
          gradle --project-dir target/sdk-packages/android assembleRelease
      - uses: actions/upload-artifact@v4
        with:
          name: aar
          path: target/sdk-packages/android/build/outputs/aar

  xcframework:
    runs-on: macos-15
    timeout-minutes: 90
    env:
      IPHONEOS_DEPLOYMENT_TARGET: "15.0"
      MACOSX_DEPLOYMENT_TARGET: "12.0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the XCFramework
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          cargo xtask sdk sources
          package=target/sdk-packages/swift
          arguments=()
          for target in aarch64-apple-ios aarch64-apple-ios-sim aarch64-apple-darwin; do
            rustup target add "$target"
            cargo rustc --locked --package roost-sdk-ffi --lib --profile sdk \
              --target "$target" --crate-type staticlib
            arguments+=(-library "target/$target/sdk/libroost_sdk_ffi.a")
            arguments+=(-headers "$package/Sources/RoostSDKFFI")
          done
          xcodebuild -create-xcframework "${arguments[@]}" \
            -output "$package/RoostSDKFFI.xcframework"
          swift build --package-path "$package"
      - uses: actions/upload-artifact@v4
        with:
          name: swift-package
          path: target/sdk-packages/swift
